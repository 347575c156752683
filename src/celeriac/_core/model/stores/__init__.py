"""What describes a broker or a result store, besides the base classes in `ports/`.

`urls.py` and `tls.py` read how to reach a store, and `facts.py` has the capabilities that its adapter declares.
`entities.py` has queues and exchanges, and `requirements.py` what an app needs from the administrator of its broker.

The others describe what is stored: kept failures in `failures.py`, large bodies in `blobs.py`, and the keys of the
state store in `state_keys.py`. `best_effort.py` marks the writes that may fail.
"""
