"""The broker and the result store in a SQLite file (``sqlite:///file``), which need no server.

This is the default store, for the processes of one machine. Broker and result store can share the file, and an outcome
is then committed in one transaction (ADR 15). `adapters/memory/` runs the same code on a database in memory.

Read `schema.py` first, which has the tables, and then `broker.py`.
"""
