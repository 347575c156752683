"""The processes of a worker, with their threads and signal handling, remote control handlers, events and failure mail.

A task may block or crash its process, and that must neither lose a message nor stop the other tasks. A worker therefore
has three kinds of process. The children run tasks, the node talks to the broker, and the supervisor starts both.
This package does the I/O of those processes; the decisions are made in `_core/engine/`.

Read `start.py` first, which imports the app's tasks and chooses the processes of a worker, and then `node/loop.py`.

Terms
-----

- An *iteration* is one round of the node's loop. Its other threads reach the loop through the *node mailbox*, a queue.
- The *head* of a message holds the decoded headers that the node needs. `seq` is the number of a job.
- The *spawner* is the object that a node asks to start and to signal children. It normally passes these requests to the
  supervisor.
- A child that is a thread cannot be killed. If its task ignores an interrupt, it becomes an *abandoned child*: the node
  is told that it has exited, although the task goes on.
- An *interrupt* is the exception that stands for a time limit, a termination or a shutdown.
- A *warm* shutdown lets running tasks finish. A *cold* one interrupts them, at once or after a short wait.
- In a *sweep*, a node lets the broker requeue the messages of dead nodes.

The three kinds of process
--------------------------

The supervisor (`supervisor.py`) is the main process of a prefork worker. It forks the node and the children, forwards
signals, and restarts a node that dies. It has no threads and no connections, so that forking it is safe.

The node (`node/loop.py`) claims, dispatches and settles messages. It runs no task code. `node/build.py` assembles it
for every kind of worker. Before that, the first node checks the stores for the command line (`start_check.py`). It
reports what happens to its *observers* (`observers/`), which are the log, events, the history, mail, metrics and
signals (docs/design/worker.md).

The children (`child/main.py`) run tasks in one of the pools of `_core/pools/`. A task may start other programs, so each
child leads a process group, which is killed with it.

Any of these processes may die. Delayed tasks, crash counts, revocations, pauses and dead letters are therefore kept in
the broker or the state store.

Further threads of the node
---------------------------

A *bootstep* is Celery's way for an application to add a component of its own to a worker. Such user code must not be
able to stop the node's loop. Bootsteps, custom commands and the node's signals therefore run on one separate thread
(`bootsteps/`), which the loop never waits for.

Two optional threads resize the pool (`autoscale.py`) and watch the source files (`autoreload.py`). With
``--http-port``, further threads serve the probes and the metrics (`probes.py`). In a worker with several pools, one
looks for the tasks of an unused pool behind those of a full one (`node/lookahead.py`).

Signals and restarts
--------------------

The main process receives the signals of a terminal or a service manager, and `main_signals.py` decides what each one
means. After ``HUP``, the worker shuts down, and `_core/runtime/restart.py` executes its command line again. For a
worker that runs as a service, `cli/daemon.py` detaches the process and changes its user.

Pools that run in the main process
----------------------------------

The solo, threads, gevent and eventlet pools are often chosen because an application's libraries do not survive a fork.
With these pools, the main process therefore runs the tasks itself (`main_process.py`). It forks the supervisor,
which presents it to the node as a child (`main_child.py`).

A task can then crash the main process. On the command line, that process therefore has a parent, the *launcher*
(`launcher.py`), which starts it again. The launcher and each new main process reach the supervisor through one
inherited socket, the *rendezvous*.

The *green* pools, gevent and eventlet, need a patched standard library, but the supervisor and the node need real
threads. Only the process that runs a green pool is therefore patched (`_core/runtime/patching.py`).

With ``--single-process`` there is only the main process (`single_process.py`). Its main thread runs the tasks, and
runs the iterations of the node's loop while it has no job (`_core/pools/inline.py`).

Workers without fork
--------------------

Windows has no fork, and on macOS a fork is unsafe after the app has been imported. On Windows, and by default on macOS,
`spawning.py` therefore starts the node and the children as new interpreters (`WorkerConfig.spawns_all`). They
import the app again in `cli/spawned.py`, and every pool then runs in children. The setting ``worker_start="exec"``
starts the children in the same way.

What differs between operating systems, such as signals, process groups and sockets, is in `_core/system/`.
"""
