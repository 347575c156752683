"""The refusal of a threads pool whose coroutine tasks would share an asyncio lock or queue between event loops.

Each thread of that pool runs its coroutines on a loop of its own. An asyncio lock, semaphore, event, condition or queue
belongs to the first loop that waits for it. A task on another loop then fails, or is never woken. That shows only under
load, so the worker refuses to start.

Only the globals that the task's own code names are examined. A lock inside an object, in a function that the task
calls, or one that is created later, is not found. The log of such a task's failure has the same advice.
"""

from __future__ import annotations

import dis
import inspect
import sys
from collections.abc import Iterator, Mapping, Sequence
from types import CodeType, FunctionType, ModuleType

from celeriac._core.model.calls.policy import PoolPolicy
from celeriac._core.model.errors import ImproperlyConfigured
from celeriac._core.model.runs.run import Runnable
from celeriac._core.runtime.event_loop import process_loop
from celeriac._core.system.interpreter import IS_PYPY

_ATTRIBUTE_LOADS = ("LOAD_ATTR", "LOAD_METHOD")


def refuse_loop_globals(tasks: Mapping[str, Runnable], pools: Sequence[PoolPolicy], queues: Sequence[str]) -> None:
    """Check the coroutine tasks of a worker's queues. Call it after the start-up code, which may keep one loop for all.

    Raises:
        ImproperlyConfigured: The worker has only the threads pool, with several slots, and such a task names a global
            that works on only one event loop.
    """
    default_pool, *other_pools = pools
    other_names = {pool.name for pool in other_pools}
    has_only_threads = default_pool.name == "threads" and other_names.isdisjoint({"asyncio", "prefork"})
    if not has_only_threads or default_pool.class_path or default_pool.slots == 1:
        return
    if process_loop.is_shared or "asyncio" not in sys.modules:
        return

    for name, task in tasks.items():
        requested_pool = task._celeriac.policy.pool
        if not task._celeriac.runs_on_loop or requested_pool in other_names:
            continue

        found = next(_loop_globals_of(task.run), None)
        if found is None or task._celeriac.usual_queue() not in queues:
            continue

        remedy = "start the worker with -P threads,asyncio, which runs all coroutine tasks on one loop"
        if requested_pool not in (None, "asyncio"):
            remedy += ", and remove the task's option pool"
        raise ImproperlyConfigured(
            f"the coroutine task {name} uses the global {found}, which works on only one event loop, but each thread "
            f"of the threads pool has its own loop; {remedy}"
        )


def _loop_globals_of(body: object) -> Iterator[str]:
    """Yield the global asyncio objects for which a function may wait, each as in ``state.LOCK (asyncio.Lock)``."""
    function = inspect.unwrap(body) if callable(body) else body
    function = getattr(function, "__func__", function)
    if not isinstance(function, FunctionType):
        return

    import asyncio

    kinds = (asyncio.Lock, asyncio.Semaphore, asyncio.Event, asyncio.Condition, asyncio.Queue)
    for first, *attributes in _dotted_names(function.__code__):
        # Not `isinstance` and `getattr`, which would evaluate lazy proxies and lazy modules.
        name = first
        value = function.__globals__.get(first)
        while type(value) is ModuleType and attributes:
            attribute = attributes.pop(0)
            value = vars(value).get(attribute)
            name += f".{attribute}"

        kind = next((kind for kind in kinds if issubclass(type(value), kind)), None)
        if kind is None:
            continue

        # A plain method, such as `is_set` or `put_nowait`, never waits, and so does not tie its object to a loop.
        may_wait = not attributes or inspect.iscoroutinefunction(getattr(type(value), attributes[0], None))
        if may_wait:
            yield f"{name} (asyncio.{kind.__name__})"


def _dotted_names(code: CodeType) -> Iterator[list[str]]:
    """Yield each global that code or a function inside it reads, with its attributes: ``["state", "LOCK", "locked"]``."""
    parts: list[str] = []
    for opname, name in _instructions(code):
        if opname == "EXTENDED_ARG":
            continue
        if parts and opname in _ATTRIBUTE_LOADS:
            parts.append(name)
            continue

        if parts:
            yield parts
        parts = [name] if opname == "LOAD_GLOBAL" else []

    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _dotted_names(constant)


def _instructions(code: CodeType) -> Iterator[tuple[str, str]]:
    """Yield the operation of each instruction, with the name of its global or attribute, or else with ""."""
    if not IS_PYPY:
        for instruction in dis.get_instructions(code):
            yield instruction.opname, instruction.argval if instruction.opcode in dis.hasname else ""
        return

    # PyPy's `dis` assumes CPython's instructions: it gives wrong names for globals, and raises IndexError for closures.
    high_bits = 0
    for opcode, low_byte in zip(code.co_code[::2], code.co_code[1::2], strict=True):
        index = high_bits | low_byte
        high_bits = index << 8 if opcode == dis.EXTENDED_ARG else 0
        yield dis.opname[opcode], code.co_names[index] if opcode in dis.hasname else ""
