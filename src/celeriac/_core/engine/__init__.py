"""The engine, which decides what a worker does next: `handle_events(state, events, now) -> effects`.

A worker has to behave correctly when a crash, a revocation and a shutdown coincide, and such cases are hard to arrange
with real processes. Its decisions are therefore made by a state machine that uses no I/O, clock or randomness. The node
(`worker/node/loop.py`) reports what has happened as *events*, and carries out the *effects* that the engine returns.
`tests/simulation/` runs the same engine through thousands of crashes.

Read `handling.py` first, with `events.py`, `effects.py` and `state.py` beside it. A *job* is a message that the node
has claimed. `demand.py` asks for messages, `arrivals.py` examines each one, `dispatch.py` gives the job to a child,
`running.py` follows it there, and `settle.py` decides how it leaves the node. Limited jobs are described in
`_core/limits/__init__.py`. With several pools, `pool_use.py` decides which of them the node claims for.

Plain jobs
----------

Most tasks use no option that needs a decision for each message, and a short task would spend much of its time in the
tests for those options. Such tasks and their messages are called *plain*, and `plain.py` has the list of what they may
use. It turns the plain messages of a claim into one `DeliveryBatch`, and their successes return to the engine as one
event. Each of them is still an ordinary job, so a crash or a revocation finds it where it finds any other (ADR 79).

Crashes
-------

When a child dies, the jobs that it was running have no outcome. `crashes.py` runs each of them again, or makes it a
dead letter if it has crashed too often. It also replaces the child.

Calls that do not fit their task
--------------------------------

During a deploy, a worker may receive a call whose arguments do not fit the signature that the task has in its version
of the code. Such a call is *unfit*, and another worker may be able to run it. The child recognizes it by its error
(`_core/rules/unfit.py`). `unfit.py` then *parks* the message, which sets it aside in the broker until a worker requeues
it. A property of the message records when it was first found unfit (`_core/model/marks/unfit.py`).
`operations/deployment/release.py` finds such calls before a deploy.

Shutdown
--------

At a shutdown, `drain.py` takes no new messages, and hands back the jobs that have not started. Running tasks get a
grace period, and those that outlast it are interrupted (ADR 34).
"""
