"""The signal handlers of a process that runs user code.

User code may install a handler at any time, even for the length of one task, and so displace the worker's handler for
a signal such as SIGTERM. `signal.signal` calls a function of the C module ``_signal``, and this module offers two
replacements for that function:

- `restored_on_reset` brings the worker's handler back when user code resets a signal to its default.
- `SharedSignals` wraps each handler, so that the worker learns of its signals even while user code handles them. It is
  for ``--single-process``, where the node's loop shares the main thread with the tasks. The wrapper also keeps a
  handler's exception out of that loop.

`signal.set_wakeup_fd` could not take the place of the wrapper: asyncio replaces that descriptor, and it does nothing
about a handler's exception.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from celeriac._core.system.fork import after_fork
from celeriac._core.system.processes import ignore_signal

_native: Any = sys.modules["_signal"]


@contextmanager
def restored_on_reset(signums: Collection[int]) -> Iterator[None]:
    """Make the present handlers of these signals their defaults in this process. Use it on the main thread.

    An event loop that has had a handler for a signal sets the default when it closes, and not the handler from before.
    """
    pid = os.getpid()
    set_native = _native.signal
    defaults = {signum: _native.getsignal(signum) for signum in signums}

    def set_handler(signum: int, handler: Any) -> Any:
        is_reset = handler in (signal.SIG_DFL, signal.default_int_handler) and os.getpid() == pid
        return set_native(signum, defaults.get(signum, handler) if is_reset else handler)

    _native.signal = set_handler
    try:
        yield
    finally:
        _native.signal = set_native


class SharedSignals:
    """Tells the worker of its signals whichever handler user code installs. Use it on the main thread.

    Args:
        own: The worker's signals.
        on_signal: Called for each of them, before the handler of user code.
        absorb: Called with what a handler has raised. Unless it returns True, the exception propagates.
    """

    def __init__(
        self, own: Collection[int], on_signal: Callable[[int], None], absorb: Callable[[BaseException], bool]
    ) -> None:
        self._own = own
        self._on_signal = on_signal
        self._absorb = absorb
        self._set_native = _native.signal
        self._handling: set[int] = set()
        """The signals whose handlers are running."""

    def open(self) -> None:
        """Take over the worker's signals, and wrap the present and future handlers of the others."""
        _native.signal = self._set_handler
        after_fork(self.close)
        for signum in signal.valid_signals():
            handler = ignore_signal if signum in self._own else _native.getsignal(signum)
            if callable(handler):
                self._set_handler(signum, handler)

    def close(self) -> None:
        """Give each signal the handler that was asked for."""
        _native.signal = self._set_native
        for signum in signal.valid_signals():
            handler = _native.getsignal(signum)
            if self._is_wrapper(handler):
                self._set_native(signum, *handler.args)

    def _is_wrapper(self, handler: object) -> bool:
        return isinstance(handler, partial) and handler.func == self._handle

    def _set_handler(self, signum: int, handler: Any) -> Any:
        """Do as `signal.signal`, but wrap the handlers of user code and every handler of the worker's own signals.

        The previous handler is returned unwrapped, so that the caller gets back what it has installed.
        """
        is_of_user = callable(handler) and not str(getattr(handler, "__module__", "")).startswith("celeriac.")
        if (is_of_user or signum in self._own) and not self._is_wrapper(handler):
            handler = partial(self._handle, handler)
        previous = self._set_native(signum, handler)
        return previous.args[0] if self._is_wrapper(previous) else previous

    def _handle(self, handler: Any, signum: int, frame: object) -> None:
        # A handler may call the one that it has replaced, which must not count as a second signal.
        if signum in self._own and signum not in self._handling:
            self._on_signal(signum)
        self._handling.add(signum)
        try:
            # asyncio leaves Python's default handler for SIGINT behind, which would raise `KeyboardInterrupt`.
            if callable(handler) and handler is not signal.default_int_handler:
                handler(signum, frame)
        except BaseException as exc:
            if not self._absorb(exc):
                raise
        finally:
            self._handling.discard(signum)
