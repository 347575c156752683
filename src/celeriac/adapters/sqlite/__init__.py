"""The broker and the result store in a SQLite file (``sqlite:///file``), which need no server.

This is the default store, for the processes of one machine. Broker and result store can share the file, and an outcome
is then committed in one transaction (docs/design/sql.md). `adapters/memory/` runs the same code on a database in memory.

Read `schema.py` first, which has the tables, and then `broker.py`. `durability.py` says which commits survive
a power cut.

Terms
-----

- A message's bytes are a row of the table ``message``. Its mutable state is a small *state row* in one of the tables
  ``ready``, ``due``, ``claimed`` and ``dead``.
- A *message key* is the microsecond at which the message was accepted, made unique. It identifies the message, and
  grows in the order of publishing.
- The *rank* in a state row sorts the messages of a queue. Its whole part, the *whole rank*, encodes the priority: 0 is
  delivered first. The rank of a message in a lane also has a *fraction*, which is a digest of the lane's name.
- Settling or deleting the first message of an ordered lane *frees* the lane, so that its next message becomes ready.
- A worker's node locks a *region* of the *nodes file*, ``<database>-nodes``. The lock shows that the node is alive, and
  the region holds its slot table.
- A *wakeup channel* is a file on which processes listen, and through which others notify them. On POSIX systems it is a
  named pipe.
"""
