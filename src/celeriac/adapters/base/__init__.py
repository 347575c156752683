"""The parts that several adapters share.

One technology may not import another, so code that several of them need is kept here. What only the further systems use
is in `adapters/simple/`. Read `errors.py` first, which has the errors that adapters raise.

`adapters/__init__.py` describes the mechanisms behind `outages.py`, `circuit_breaker.py`, `identity.py`, `scope.py`
and `left_behind.py`. `state.py` and `state_failures.py` keep revocations, pauses and failures in the state store, for
the brokers that cannot hold them. `key_value.py` has the base classes of result stores that consist of keys and values.
"""
