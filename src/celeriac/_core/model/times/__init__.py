"""Clocks and timestamps.

`clock.py` has the clock that a sandbox can replace, and `server_clock.py` the difference to the clock of a server.
`logical_clock.py` orders events without any clock. `iso.py` reads and writes timestamps.
"""
