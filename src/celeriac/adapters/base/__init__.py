"""The parts that several adapters share.

One technology may not import another, so code that several of them need is kept here. What only the further systems use
is in `adapters/simple/`. Read `errors.py` first, which has the errors that adapters raise.

`adapters/__init__.py` describes the mechanisms behind `outages.py`, `circuit_breaker.py`, `identity.py`, `scope.py`
and `left_behind.py`, which reads the notes of `lasting.py`. `state.py` and `state_failures.py` keep revocations, pauses
and failures in the state store, for the brokers that cannot hold them. `key_value.py` has the base classes of result
stores that consist of keys and values. `turns.py` and `limit_rounds.py` share out a claim among the lanes of SQL and
SQLite. `channels.py` receives the notifications of new keys on Redis and PostgreSQL. `locks.py` and `green.py` keep
the work of other threads and greenlets from counting against a timeout.

Terms
-----

- A *letter* is a message that was settled with the verdict `Bury`, and is kept outside its queue: a failure, a dead
  letter or a parked task (`failures.py`).
- The *size* of a chord is the number of header results that it waits for. A chord is *resumable* if it has failed, and
  is kept until its failed tasks are retried (`chords.py`).
- The *address* of a broker is its URL without credentials (`identity.py`).
- The *reader* is the one of a process's waiting threads that receives results on behalf of all (`listener.py`).
- A *lookup* reads results from the store, in case their notifications were missed (`celeriac._core.runtime.watch`).
"""
