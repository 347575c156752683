"""The move of all contents of a store to another one, for ``celeriac migrate``.

A project that changes its broker has more to take along than the ready messages: delayed tasks, failures, results and
the keys of the state store. The move may also be interrupted, and must then be repeatable without sending a task twice.
For each item that it has received, the destination therefore keeps a *move receipt*, which is a key with a digest of
the item's content. The preview, the copy and the final check all compare the source with those receipts (docs/design/operating.md).

Read `run.py` first, which has the phases of a move. `contents.py` lists the kinds of things that a store holds, and
`copying.py` copies one kind. A store is listed and filled through the port in `_core/model/ports/transfer.py`, which
modules such as `adapters/redis/transfer.py` implement. `operations/deployment/clearing.py` empties a store through the same
modules.

A program that went on using the source would repeat tasks, or send them where no worker looks. A move therefore leaves
a mark in the store, which keeps workers, schedulers and senders away from it (`_core/control/move_marks.py`).
"""
