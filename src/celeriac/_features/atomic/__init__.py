"""Atomic tasks, whose writes to the broker's database are committed exactly once.

A task runs at least once. If its worker dies after the body has committed a payment, but before the message is
acknowledged, the message is delivered again and the payment is made twice.

If the broker is in the application's own PostgreSQL or MySQL database, ``atomic=True`` prevents that. The body runs in
a transaction that Celeriac begins and commits. That transaction also stores the tasks that the body has sent, and a
completion record with its return value. Either all of this is committed or nothing is. The node then settles the
message as it does for any task. A later delivery of the same call finds the record, skips the body, and goes on with
the recorded value.

A run reports an error only if it knows that nothing was committed. If it cannot tell, it returns its message to the
queue, and the next delivery finds out. For the same reason the node never records a time limit, a revocation or a crash
by itself: a child first looks for the record, and the task succeeds if there is one. docs/design/features.md explains this design, and
the locks that keep a frozen worker from committing late.

Stored keys
-----------
The records are in a table of the broker's database. The feature puts no mark on messages.

| Table or key | Value | Lifetime |
|---|---|---|
| ``celeriac_completion`` | One row for each call that has committed. | A day, and while any message has its id. |
| ``atomic:TASK:ID`` | The same record, in the state store of a sandbox. | Unlimited. |

The primary key of a row is a digest of the task's name and id, so a call can commit only once. The row holds the return
value, the ids of the tasks that were sent, and the body's changes to its workflow, encoded as a result is. The value is
left out if the result is ignored and no other task follows. The transaction also holds two advisory locks, one for the
message and one for the call.

Modules
-------
Read `transaction.py` first.

- `transaction.py` runs the body in its transaction, and decides after an error whether the task fails, succeeds or is
  delivered again. It also handles plain calls, eager runs and the sandbox.
- `interceptor.py` is the worker's part. It encodes and decodes the completion record, and looks for one before a final state
  is recorded.

Related code that does not import the feature
---------------------------------------------
Most code that knows atomic tasks imports this package, `_core/model/runs/atomic.py` or
`_core/model/ports/transactions.py`, or reads `is_atomic` or `Run.atomic`. This does not:

- `schedules/entries.py` refuses a periodic task with a fixed id.
- `adapters/sql/schema.py` has the table. `adapters/sql/leases.py` and `adapters/sql/broker.py` end the database session
  of a run whose lease has expired, and delete old records.
- `_core/engine/arrivals.py` leaves every final state to a child. `_core/engine/running.py` and
  `worker/observers/base.py` accept that the child may report a success instead.
- `operations/migrate/contents.py` and `adapters/sql/transfer.py` copy the records when a store is moved.
"""
