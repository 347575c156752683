"""The base class of adapters that use a client library: open state, reset after a fork and error translation."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.ports import StoreAdapter
from celeriac._core.model.stores.unknown_errors import mark_unknown
from celeriac._core.model.stores.urls import mask_url
from celeriac._core.system.fork import after_fork_each
from celeriac.adapters.base.errors import StoreUnavailable
from celeriac.adapters.base.options import DEFAULT_CONNECT_TIMEOUT_S, parse_seconds_option
from celeriac.adapters.base.tls import tls_error


class BaseAdapter(StoreAdapter):
    """A connection to one store. Subclasses implement `_connect`, and usually `_disconnect` and `_translate`.

    The constructor must not connect. The hooks of all subclasses are called from several threads at once, and may let
    their driver's exceptions escape.

    Args:
        url: The broker or backend URL.
        options: The transport options, and those that `celeriac._settings.adapter_options` adds.
    """

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        self.url = url
        self.options = options
        self.timeout_s = parse_seconds_option(options, ("connect_timeout_s",), DEFAULT_CONNECT_TIMEOUT_S)
        """The limit for connecting, and a suitable limit for one request."""
        self._is_open = False
        """Whether `open` has succeeded, and `close` was not called since. A forked child inherits this."""
        self._is_connected = False
        """Whether this process has connected. It is reset by a fork, so that the child connects at its first call."""
        self._opening = threading.RLock()
        _instances.add(self)

    def _connect(self) -> None:
        """Create the client, check that the server answers, and create missing structures.

        A forked child calls this again without `_disconnect`, because the old sockets belong to its parent.
        """
        raise NotImplementedError

    def _disconnect(self) -> None:
        """Release the client, also after `_connect` has failed. Errors are ignored."""

    def _translate(self, exc: Exception) -> type[CeleriacError]:
        """Classify a driver's exception as StoreUnavailable (the default), StoreRejected or StoreMisconfigured."""
        return StoreUnavailable

    def _is_recognized(self, exc: Exception, kind: type[CeleriacError]) -> bool:
        """Return whether `kind`, which `_translate` has chosen for `exc`, is more than a guess. The default is one."""
        return kind is not StoreUnavailable

    def open(self) -> None:
        """Connect. Idempotent. Raises StoreUnavailable or StoreMisconfigured."""
        with self._opening, self._translating():
            if not self._is_connected:
                try:
                    self._connect()
                except Exception:
                    if not self._is_open:  # otherwise this is a forked child, and the client may be its parent's
                        with suppress(Exception):
                            self._disconnect()
                    raise
            self._is_open = True
            self._is_connected = True

    def close(self) -> None:
        """Disconnect. Idempotent; `open` may be called again."""
        with self._opening:
            was_connected = self._is_connected
            self._is_open = False
            self._is_connected = False
            if was_connected:
                with suppress(Exception):  # a broken connection needs no goodbye
                    self._disconnect()

    @contextmanager
    def _calling(self) -> Iterator[None]:
        """Enclose calls of hooks: require an open adapter, reconnect after a fork, and translate errors."""
        if not self._is_open:
            raise StoreUnavailable(f"{mask_url(self.url)} is closed; call open() first")
        if not self._is_connected:
            self.open()
        with self._translating():
            yield

    @contextmanager
    def _translating(self) -> Iterator[None]:
        try:
            yield
        except (CeleriacError, NotImplementedError):
            raise
        except Exception as exc:
            kind = self._translate(exc)
            text = str(exc).replace(self.url, mask_url(self.url))
            error = tls_error(exc, mask_url(self.url)) if kind is StoreUnavailable else None
            if error is not None:
                raise error from exc

            translated = kind(f"{mask_url(self.url)}: {type(exc).__name__}: {text}")
            if not self._is_recognized(exc, kind):
                mark_unknown(translated)
            raise translated from exc

    def _after_fork(self) -> None:
        """Forget the parent's connection and locks."""
        self._opening = threading.RLock()
        self._is_connected = False


def _reset(adapter: BaseAdapter) -> None:
    adapter._after_fork()  # noqa: SLF001 - our own class


_instances = after_fork_each(_reset)
