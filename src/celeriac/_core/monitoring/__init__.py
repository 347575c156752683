"""What workers record for operators, and the rules by which those records are read.

An operator needs to know what has run, what is slow and what is wrong, even after the worker in question has died.
Workers therefore write records to the state store, mostly from `worker/observers/`, and `operations/` reads them. This
package has what both sides share: the layout of the records, and their interpretation.

Read `worker_registry.py` first. `history/` has the record of each finished run, `counts.py` defines the counts of a
queue, and `search.py` matches search words.

Lost and failing workers
------------------------

A worker that is killed cannot announce it. Each worker therefore has a record in the state store
(`worker_registry.py`), which `worker/observers/presence.py` renews. `operations/monitoring/health.py` reports a worker as lost if
its record is no longer renewed although it has not shut down.

The record also has the worker's latest runs, which `worker/node/run_counter.py` counts. From those, `recent_runs.py`
recognizes a storm of retries, and a worker that fails tasks which the others complete. Workers with a release label
also note in their records since when a queue has been consumed by several releases.

Two further checks need no record. `operations/monitoring/lateness.py` finds late queues and long runs, and a store is tested by
the method `probe` of its adapter. `scope_watch.py` logs the state that a change of broker or store may have left behind.

Late calls
----------

`oldest_calls.py` finds the oldest due call of each task, for a metric and for the option `start_within`. It reads the queue
with `due_search.py`, and learns from the workers' records which calls they hold. `wait_restarts.py` keeps the times at which
operators have ended pauses or retried failures, from which the waits count.

Announcing a warning
--------------------

Any worker, scheduler or console may watch for warnings, but each warning should be announced only once. Each
destination, which is mail or a webhook (`warning_channels.py`), therefore has a lease in the state store.
`operations/monitoring/warning_monitor.py` makes the announcements, on a thread of the process that holds that lease.

Statistics of runs
------------------

A record of every run would be too large to keep for long, so `worker/observers/stats.py` summarizes the runs (docs/design/operating.md).
The summaries include the CPU time and the memory that `_core/pools/meters.py` reads in the child. `stats.py` bounds
their size, `history/stats.py` stores them, and `operations/monitoring/stats.py` reads them.

Some calls end without a run, for example because they have expired. The code that ends such a call gives a
`DiscardReason` (`_core/model/runs/run.py`), which observers receive in `on_discarded`.

Counting long queues
--------------------

On some stores, the cost of counting a queue grows with its length. A queue is therefore counted only as far as a
question needs, with `BrokerAdmin.depth_up_to`. Where the full count is needed, `depths.py` reuses it for a while.
"""
