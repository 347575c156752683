"""The parts of Celeriac that every task depends on, from the values in a message to the engine of a worker.

A program that sends tasks, a worker and a test need the same formats and the same rules. This package holds them once,
below all three. It knows no app, no adapter and no module of `_features/`: it reaches a store only through the *ports*,
which are the base classes that adapters implement. Applications never import it.

Read `model/message.py` and `model/ports/broker.py` first, and then `engine/handling.py`.

The packages
------------

- `system/` has everything that differs between operating systems.
- `model/` has the immutable values, the errors and the ports.
- `runtime/` has small tools for long-running processes, such as backoff and signals.
- `wire/` converts messages and results to bytes and back.
- `rules/` decides about options, routes, retries, workflows and due times, without I/O.
- `limits/` has the definitions and the arithmetic of limits, and the names of lanes.
- `engine/` decides what a worker does next, without I/O.
- `logs/` sets up logging, and writes the log lines about tasks.
- `execution/` runs the body and the hooks of one task, in a worker or in eager mode.
- `pools/` runs tasks in the child processes of a worker.
- `control/` has remote control, revocation, and the mark of a store that was moved.
- `monitoring/` has what workers record for operators, such as the task history and statistics.

Import order
------------

A package imports only those to the left of it. Packages that are separated by a comma do not import each other.
`tests/arch/test_imports.py` enforces this order::

    system < model < runtime, wire, rules < limits < engine < logs < execution < pools, control, monitoring
"""
