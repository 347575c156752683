"""Monkey patching of the standard library for the gevent and eventlet pools, and undoing it for other processes.

These two green pools run tasks in greenlets. That works only if their library has *patched* the standard library, by
replacing sockets, locks and threads with versions that switch to another greenlet instead of blocking. The patch must
be applied before the app is imported, so the command line calls `maybe_patch_concurrency` first. If only the settings
name the pool, the worker calls `patch_late`, which logs a warning.

The worker's other processes are forked after that import, and would inherit the patch. But the supervisor and the node
need real threads: with greenlets, one blocking call in the node would stop the renewal of its leases. Neither library
can undo its patch, so this module does. It can suspend the patch, by putting the original attributes of the standard
library back and remembering the patched ones, and resume it by exchanging them again.

| Process | Patch |
|---|---|
| The main process, if it runs the tasks of the default pool | Applied, and suspended while it forks the supervisor |
| The supervisor, also if it is the main process | Suspended (`patch_suspended`) |
| The node | Suspended |
| A child of a green pool | Resumed (`fork_patched`) |
| A child of any other pool that the supervisor forks | Suspended |

The first row is the usual case for ``-P gevent`` and ``-P eventlet``. A node that is started as a new interpreter
instead of being forked applies the patch, imports the app, and then calls `suspend_patch`.
"""

from __future__ import annotations

import _thread
import importlib
import logging
import os
import sys
import threading
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from celeriac._core.model.advice.extras import install_command
from celeriac._core.model.calls.policy import GREEN_POOLS
from celeriac._core.model.errors import ImproperlyConfigured, MissingDependency
from celeriac._core.system.daemons import unpatched_fork
from celeriac._core.system.fork import before_worker_fork
from celeriac._core.system.processes import CAN_FORK

log = logging.getLogger("celeriac.worker")

_MISSING: Any = object()
_EVENTLET_MODULES = {
    "os": "os",
    "time": "time",
    "_thread": "thread",
    "threading": "threading",
    "queue": "Queue",
    "select": "select",
    "selectors": "selectors",
    "socket": "socket",
    "subprocess": "subprocess",
}
"""The modules that eventlet patches, dependencies first, with their names in `eventlet.green`."""
_EVENTLET_UNLISTED = {"threading": ("RLock",), "queue": ("SimpleQueue", "Full")}
"""Names to restore that are not in eventlet's own lists."""


class _Attribute(NamedTuple):
    target: Any
    name: str
    value: Any


_inactive: list[_Attribute] = []
"""The values that are not in effect now: the patched ones while the patch is suspended, and otherwise the originals.

The value `_MISSING` stands for an attribute that does not exist in that state.
"""


def maybe_patch_concurrency(
    argv: Sequence[str] | None = None,
    short_opts: Sequence[str] | None = None,
    long_opts: Sequence[str] | None = None,
    patches: Mapping[str, Callable[[], object]] | None = None,
) -> None:
    """Monkey patch the standard library if a command line selects the gevent or eventlet pool.

    The ``worker`` command does this itself. A program that starts its own worker calls it before it imports its tasks.

    Args:
        argv: The command line. Defaults to `sys.argv`.
        short_opts: The short options that select the pool. Defaults to ``["-P"]``.
        long_opts: The long options that select the pool. Defaults to ``["--pool"]``.
        patches: The function to call for each pool name, in place of the built-in ones.

    Raises:
        ImproperlyConfigured: The pool's library is not installed.
    """
    words = [str(word) for word in argv or sys.argv]
    pools = ""
    for word, following in zip(words, [*words[1:], ""], strict=True):
        option, equals, value = word.partition("=")
        if option in (long_opts or ("--pool",)):
            pools = value if equals else following
        elif word[:2] in (short_opts or ("-P",)):
            pools = word[2:] or following

    for given in pools.split(","):  # such as ``gevent`` or ``celery.concurrency.gevent:TaskPool``
        name = given.strip().removeprefix("celery.concurrency.").removesuffix("TaskPool").rstrip(".:").lower()
        if patches and name in patches:
            patches[name]()
        elif not patches and name in GREEN_POOLS:
            patch(name)
            return


def is_patched(pool: str) -> bool:
    """Return whether the library of a green pool has patched the standard library."""
    if pool == "gevent":
        monkey = sys.modules.get("gevent.monkey")
        return monkey is not None and all(map(monkey.is_module_patched, ("socket", "threading")))
    patcher = sys.modules.get("eventlet.patcher")
    return patcher is not None and all(map(patcher.is_monkey_patched, ("socket", "thread")))


def require_green_pools(pool: str) -> None:
    """Raise ImproperlyConfigured on a system where a worker cannot run green pools."""
    if not CAN_FORK:
        raise ImproperlyConfigured(f"the {pool} pool does not work on this system; use -P threads or -P asyncio")


def patch(pool: str) -> None:
    """Patch the standard library for a green pool. Idempotent. Raises ImproperlyConfigured if the library is missing."""
    require_green_pools(pool)
    if is_patched(pool):
        return

    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # eventlet announces its deprecation on every import
            importlib.import_module(pool)
    except ImportError as exc:
        raise MissingDependency(f"-P {pool} needs the {pool} package ({exc})", install_command(pool)) from exc

    if pool == "gevent":
        importlib.import_module("gevent.monkey").patch_all()
        return

    importlib.import_module("eventlet").monkey_patch()
    blocking_s = float(os.environ.get("EVENTLET_NOBLOCK") or 0)
    if blocking_s:
        importlib.import_module("eventlet.debug").hub_blocking_detection(blocking_s, blocking_s)


def patch_late(pool: str | None) -> None:
    """Patch for a green pool that the command line did not name, and log a warning. None does nothing."""
    if pool is not None and not is_patched(pool):
        patch(pool)
        log.warning(
            "%s has patched the standard library after the app was imported, so some calls may block all tasks. "
            "Pass -P %s on the command line, or call celeriac.maybe_patch_concurrency() before importing the app",
            pool,
            pool,
            extra={"action": "patched_late"},
        )


def suspend_patch(pool: str | None) -> bool:
    """Restore the standard library, and return whether it was patched. None does nothing."""
    if pool is None or not is_patched(pool):
        return False
    _inactive.extend(map(_replace, _originals(pool)))
    _register_main_thread()
    return True


@contextmanager
def patch_suspended(pool: str | None) -> Iterator[None]:
    """Restore the standard library for the duration of the block, and for processes forked in it. None does nothing."""
    if not suspend_patch(pool):
        yield
        return
    try:
        yield
    finally:
        _toggle()
        _inactive.clear()


def fork_patched(pool: str) -> int:
    """Fork a child in which a suspended patch applies again, and return as `os.fork` does.

    The patch is resumed before the fork, because fork hooks create new locks, and those must be green.
    """
    before_worker_fork()
    pid = -1
    _toggle()
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)  # about forking with threads, or with eventlet
            pid = unpatched_fork()
    finally:
        if pid:  # this is the parent, also if the fork has failed and left -1
            _toggle()

    if not pid:
        # The *hub* is the library's event loop. The inherited one shares its descriptors with the parent, so it is
        # reset.
        if pool == "gevent":
            importlib.import_module("gevent").reinit()
        else:
            importlib.import_module("eventlet.hubs").use_hub()
    return pid


def _toggle() -> None:
    """Exchange the patched and the original values. Call it on the main thread."""
    _inactive[:] = [_replace(attribute) for attribute in reversed(_inactive)]
    _register_main_thread()


def _replace(new: _Attribute) -> _Attribute:
    """Set or delete an attribute, and return its previous value."""
    old = new._replace(value=vars(new.target).get(new.name, _MISSING))
    if new.value is not _MISSING:
        setattr(new.target, new.name, new.value)
    elif old.value is not _MISSING:
        delattr(new.target, new.name)
    return old


def _originals(pool: str) -> Iterator[_Attribute]:
    """Yield the unpatched value of each attribute that the pool's library has replaced.

    The caller must set each value before it asks for the next. Some originals are taken from a newly imported copy of a
    module, and that copy must find the modules that it imports already restored.
    """
    if pool == "gevent":
        lock_class = importlib.import_module("gevent.thread").LockType
        for name, saved in list(importlib.import_module("gevent.monkey").saved.items()):
            if name in sys.modules:
                yield from (_Attribute(sys.modules[name], item, value) for item, value in saved.items())
        green_threading = importlib.import_module("gevent.threading")
        # Subclasses of gevent's Thread were defined during the import, and its fork hook stays registered.
        yield _Attribute(green_threading.Thread, "_set_tstate_lock", _MISSING)
        yield _Attribute(green_threading, "get_ident", _thread.get_ident)
        # gevent changes these without saving them. `subprocess` and `socketserver` use the first.
        selectors = sys.modules["selectors"]
        yield _Attribute(selectors.PollSelector, "_selector_cls", sys.modules["select"].poll)
        yield _Attribute(selectors.SelectSelector, "_select", sys.modules["select"].select)
    else:
        lock_class = importlib.import_module("eventlet.lock").Lock
        green = {name: importlib.import_module(f"eventlet.green.{own}") for name, own in _EVENTLET_MODULES.items()}
        for name, module in green.items():
            original = importlib.import_module("eventlet.patcher").original(name)
            for item in (*module.__patched__, *getattr(module, "__deleted__", ()), *_EVENTLET_UNLISTED.get(name, ())):
                yield _Attribute(sys.modules[name], item, getattr(original, item, _MISSING))

    # gevent imports ssl after it has patched socket, so its saved SSLSocket is green too. The classes of a copy work
    # only with each other, so all names are replaced.
    for item, value in vars(_import_copy("ssl")).items():
        if not item.startswith("__"):
            yield _Attribute(sys.modules["ssl"], item, value)

    # Locks that were created during the import, such as those of logging, are shared by the node's threads. A green
    # lock would switch to a hub when it is contended, so each one uses a real lock instead.
    for name in ("acquire", "release", "locked", "__enter__", "__exit__", "_at_fork_reinit"):
        yield _Attribute(lock_class, name, _native_lock_method(name))


def _import_copy(name: str) -> object:
    """Execute a module again and return that copy. `sys.modules` keeps the first one."""
    module = importlib.import_module(name)
    del sys.modules[name]
    try:
        return importlib.import_module(name)
    finally:
        sys.modules[name] = module


def _native_lock_method(name: str) -> Callable[..., Any]:
    """Return a method for green locks that forwards to a real lock. Each green lock gets its real one on first use."""

    def method(self: object, *args: Any, **kwargs: Any) -> Any:
        return getattr(vars(self).setdefault("_native_lock", _thread.allocate_lock()), name)(*args, **kwargs)

    return method


def _register_main_thread() -> None:
    """Make `threading.current_thread` find the main thread, whose identifier differs with and without the patch."""
    internals: Mapping[str, Any] = vars(threading)
    main = threading.main_thread()
    internals["_active"].pop(main.ident, None)
    vars(main)["_ident"] = threading.get_ident()
    internals["_active"][main.ident] = main
    if sys.version_info >= (3, 13):
        # This fork hook asserts that the identifier is the one with which the thread object was created.
        vars(main)["_after_fork"] = lambda new_ident=None: None  # noqa: ARG005 - passed by name
