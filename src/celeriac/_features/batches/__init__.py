"""Batch tasks, which process the items of many calls with one call of a function.

Inserting a thousand rows with one statement is much cheaper than inserting them one by one, but the rows often come
from a thousand separate calls of a task. With ``@app.batch_task(size=100, wait=1)``, each call sends one *item*, and
the function receives a list of up to 100 items, the *batch*. It returns a list with a value or an exception for each
item, or None. This has nothing to do with ``app.batch()``, which sends many messages with one request.

Each item is an ordinary message with its own id, result and retries. In a worker it runs as a coroutine, which adds the
item to the task's *buffer* and waits. When the buffer has `size` items, or one of them has waited for `wait` seconds,
the function is called once, and each coroutine ends with the outcome of its item. The messages are acknowledged only
after that, so a worker that is killed loses none.

Each batch task has a pool of its own, which starts with its first message. It has twice `size` slots, so that one batch
can fill while another runs. Where there is no such pool, as in a plain call, an eager run or a solo worker, each batch
has one item. ADR 53 gives the reasons for this design.

Stored keys
-----------
The feature stores nothing: it has no key, no mark on messages and no SQL table. The buffer is in the memory of a child.

Modules
-------
Read `task.py` first.

- `task.py` presents the user's function as an ordinary task of one item, checks its options, and implements
  `Task.retry` for the body of a batch. It also refuses `Task.replace` there.
- `buffer.py` forms the batches, calls the function within its time limits, and gives each item its outcome.

Outside this folder
-------------------
- `app/base.py` has `Celeriac.batch_task`, and `app/decorators.py` has `shared_batch_task`.
- `_core/model/calls/policy.py` has `Batching`, with the size and the wait. `_client/options.py` puts it into the task's
  policy, and names the pool ``batch:TASK``.
- `app/task_internals.py` holds the buffer, and applies a framework's context to the batch instead of each item.
  `app/django.py` treats a batch as one task for Django's connections. `app/task.py` passes `retry` and `replace` on
  to `task.py`.
- `_client/own_message.py` has the task sent instead of called when it is part of a map or is an error callback.
- `worker/config.py` adds the pools. `worker/log.py` warns if a worker cannot have them, and `cli/output/banner.py`
  shows them.
- `worker/child/main.py` runs the messages as coroutines, which `is_batch_item` in `_core/model/runs/context.py` recognizes.
  `_core/execution/hooks.py` calls their hooks on one thread, so that the items keep their order.
- `worker/child/execute.py` leaves out the signals of an item if its batch sends them, and `worker/child/inspection.py`
  shows the stack of the batch for an item.
- `_core/engine/interrupts.py` gives an item a longer time limit in the node, because the buffer applies the real one.
  `_core/engine/arrivals.py` keeps internal tasks out of the pool.
- `_features/output/__init__.py` refuses `emit` in a batch task, and `_features/atomic/transaction.py` refuses a plain
  call of an atomic task there.
- `testing/node.py` forms the batches of the sandbox, on its virtual clock.
- In the compatibility package, the module `celery._integrations.batches` lets the tasks of celery-batches wait in the
  same buffer.
"""
