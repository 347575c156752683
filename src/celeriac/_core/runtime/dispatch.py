"""The `Signal` class. The signals themselves are in `celeriac._core.runtime.signals`."""

from __future__ import annotations

import contextlib
import inspect
import logging
import time
import weakref
from collections.abc import Awaitable, Callable, Generator, Hashable, Iterable
from contextlib import contextmanager
from functools import partial
from types import CoroutineType
from typing import Any, TypeVar, overload

from msgspec import Struct

from celeriac._core.runtime.backoff import Backoff
from celeriac._core.runtime.django_threads import lent_connections
from celeriac._core.runtime.event_loop import process_loop, receiver_loop

_F = TypeVar("_F", bound=Callable[..., Any])
_Caller = Callable[[Callable[[], Any]], Any]
"""Calls a receiver, which has its arguments already, and returns its response."""

_RETRY_FIRST_S = 2.0
_RETRY_MAX_S = 30.0

logger = logging.getLogger("celeriac.signals")


class _Subscription(Struct, frozen=True, eq=False):
    key: Hashable
    """The `dispatch_uid`, or else the identity of the receiver."""
    sender: Any
    resolve: Callable[[], Callable[..., Any] | None]
    """Returns the receiver, or None if it was held weakly and has been collected."""
    retry: bool
    is_internal: bool
    """Whether the receiver is part of Celeriac. If so, it never blocks, and is called without a `_Caller`."""


class Signal:
    """A list of functions, called receivers, that are called when something happens.

    A signal takes no lock, so it can be used from any thread, in a signal handler and after a fork.

    Args:
        providing_args: The names of the keyword arguments that receivers get. For documentation only.
        use_caching: Ignored.
        name: The name used in log lines.
        awaits: Allow coroutine functions as receivers. They run on the event loop of the process's tasks.

    Attributes:
        receivers: One opaque entry per connected receiver. Code that sends often tests this list first, so that
            it builds no arguments for a signal without receivers.
        had_coroutines: Whether a coroutine function was ever connected.
    """

    def __init__(
        self,
        providing_args: Iterable[str] | None = None,
        use_caching: bool = False,
        name: str | None = None,
        *,
        awaits: bool = False,
    ) -> None:
        self.name = name
        self.awaits = awaits
        self.providing_args = set(providing_args or ())
        self.use_caching = use_caching
        self.receivers: list[_Subscription] = []
        self.had_coroutines = False
        self._on_connect: list[Callable[[], object]] = []

    @overload
    def connect(
        self, receiver: _F, sender: Any = None, weak: bool = True, dispatch_uid: Hashable = None, retry: bool = False
    ) -> _F: ...
    @overload
    def connect(
        self, *, sender: Any = None, weak: bool = True, dispatch_uid: Hashable = None, retry: bool = False
    ) -> Callable[[_F], _F]: ...
    def connect(
        self,
        receiver: Any = None,
        sender: Any = None,
        weak: bool = True,
        dispatch_uid: Hashable = None,
        retry: bool = False,
    ) -> Any:
        """Connect a receiver. Works as a decorator, with or without arguments. Connecting twice has no effect.

        Args:
            receiver: A function that accepts ``**kwargs``. It is called with keyword arguments only.
            sender: Call the receiver only for this sender, such as a task. For the publish signals it is a task name.
            weak: Hold the receiver by a weak reference. Pass False for a lambda or a nested function.
            dispatch_uid: Identifies the receiver in place of the function, for code that may run twice.
            retry: If the receiver raises, call it again until it returns, after waits that grow from 2 to 30 seconds.
                The receiver is then held strongly.

        Returns:
            The receiver, or a decorator if none was given.

        Raises:
            ValueError: The receiver does not accept ``**kwargs``, or is a coroutine function that this signal
                does not await.
        """
        if not callable(receiver):
            only = sender if receiver is None else receiver  # connect("shop.pay") names a sender
            return lambda function: self.connect(function, only, weak, dispatch_uid, retry)
        _check_receiver(receiver, self)
        key = _key(receiver, dispatch_uid)
        self._drop_collected()
        if self._find(key, sender) is None:
            self.had_coroutines |= inspect.iscoroutinefunction(receiver)
            reference = _reference(receiver, weak and not retry)
            self._insert(len(self.receivers), _Subscription(key, sender, reference, retry, _is_internal(receiver)))
        return receiver

    def connect_first(self, receiver: Callable[..., Any]) -> None:
        """Connect a function so that it is called before the receivers that are connected now. It is held strongly."""
        self.disconnect(receiver)
        key = _key(receiver, None)
        self._insert(0, _Subscription(key, None, lambda: receiver, retry=False, is_internal=_is_internal(receiver)))

    @contextmanager
    def watched(self, on_connect: Callable[[], object]) -> Generator[None]:
        """Call `on_connect` now if there is a receiver, and whenever one is connected during the block."""
        self._on_connect.append(on_connect)
        try:
            if self.receivers:
                on_connect()
            yield
        finally:
            self._on_connect.remove(on_connect)

    def _insert(self, position: int, subscription: _Subscription) -> None:
        self.receivers.insert(position, subscription)
        for on_connect in tuple(self._on_connect):
            on_connect()

    def disconnect(
        self, receiver: Any = None, sender: Any = None, weak: bool | None = None, dispatch_uid: Hashable = None
    ) -> bool:
        """Disconnect the receiver that was connected with the same arguments, and return whether there was one."""
        self._drop_collected()
        found = self._find(_key(receiver, dispatch_uid), sender)
        if found is not None:
            self._remove(found)
        return found is not None

    def has_listeners(self, sender: Any = None) -> bool:
        """Return whether `send` would call a receiver for this sender."""
        return any(
            (each.sender is None or each.sender == sender) and each.resolve() is not None
            for each in tuple(self.receivers)
        )

    def send(self, sender: Any, **named: Any) -> list[tuple[Callable[..., Any], Any]]:
        """Call the receivers in this thread, in the order in which they were connected.

        Each gets `signal`, `sender` and `named` as keyword arguments. An `Exception` from a receiver is logged, and
        the remaining receivers are still called.

        Returns:
            A pair for each receiver that was called: the receiver, and what it returned or raised.
        """
        named["signal"] = self
        named["sender"] = sender
        return self.deliver(named, self._call_to_end if self.awaits else None)

    def deliver(self, named: dict[str, Any], call: _Caller | None = None) -> list[tuple[Callable[..., Any], Any]]:
        """Like `send`, but faster: `named` has all keyword arguments, including `signal` and `sender`.

        If `call` is given, it gets each of the user's receivers as a function without arguments, and returns the
        response. It decides where the receiver runs, and waits for the result of a coroutine.
        """
        responses: list[tuple[Callable[..., Any], Any]] = []
        for each in self.receivers[:]:
            receiver = each.resolve()
            if receiver is None:
                self._remove(each)
                continue

            try:
                if each.sender is not None and each.sender != named["sender"]:
                    continue
                if each.retry:
                    response = self._call_until_it_returns(receiver, named, call)
                elif call is None or each.is_internal:
                    response = receiver(**named)
                else:
                    response = call(partial(receiver, **named))
            except Exception as exc:  # noqa: BLE001 - logged
                self._log_error(receiver, exc)
                response = exc
            responses.append((receiver, response))
        return responses

    async def adeliver(self, named: dict[str, Any], call: Callable[[Callable[[], Any]], Awaitable[Any]]) -> None:
        """Like `deliver`, on an event loop."""
        for each in self.receivers[:]:
            receiver = each.resolve()
            if receiver is None:
                self._remove(each)
                continue

            try:
                if each.sender is not None and each.sender != named["sender"]:
                    continue
                if each.retry:
                    await self._await_until_it_returns(receiver, named, call)
                elif each.is_internal:
                    receiver(**named)
                else:
                    await call(partial(receiver, **named))
            except Exception as exc:  # noqa: BLE001 - logged
                self._log_error(receiver, exc)

    send_robust = send

    def send_or_raise(self, sender: Any, **named: Any) -> bool:
        """Send the signal, then raise the first exception of a receiver. Return whether a receiver was called."""
        responses = self.send(sender, **named)
        for _, response in responses:
            if isinstance(response, Exception):
                raise response
        return bool(responses)

    def _call_to_end(self, receiver: Callable[[], Any]) -> Any:
        """Call a receiver. If it returns a coroutine, run that on the process's event loop and wait for its result."""
        return process_loop.call(receiver)

    def _call_until_it_returns(self, receiver: Callable[..., Any], named: dict[str, Any], call: _Caller | None) -> Any:
        backoff = Backoff(_RETRY_FIRST_S, _RETRY_MAX_S)
        while True:
            try:
                return receiver(**named) if call is None else call(partial(receiver, **named))
            except Exception as exc:  # noqa: BLE001 - logged
                delay_s = self._announce_retry(receiver, exc, backoff)
            time.sleep(delay_s)

    async def _await_until_it_returns(self, receiver: Callable[..., Any], named: dict[str, Any], call: _Caller) -> Any:
        import asyncio  # loaded already: this runs on a loop

        backoff = Backoff(_RETRY_FIRST_S, _RETRY_MAX_S)
        while True:
            try:
                return await call(partial(receiver, **named))
            except Exception as exc:  # noqa: BLE001 - logged
                delay_s = self._announce_retry(receiver, exc, backoff)
            await asyncio.sleep(delay_s)

    def _announce_retry(self, receiver: Callable[..., Any], error: Exception, backoff: Backoff) -> float:
        """Log a failed attempt, and return the seconds until the next."""
        delay_s = backoff.next_delay()
        text = "Receiver %s of signal %s failed; retrying in %g s"
        logger.error(text, _name_of(receiver), self.name, delay_s, exc_info=error)
        return delay_s

    def _log_error(self, receiver: Callable[..., Any], error: Exception) -> None:
        logger.error("Receiver %s of signal %s raised %r", _name_of(receiver), self.name, error, exc_info=error)

    def _find(self, key: Hashable, sender: Any) -> _Subscription | None:
        return next((each for each in tuple(self.receivers) if each.key == key and each.sender == sender), None)

    def _drop_collected(self) -> None:
        """Forget collected receivers, because a new function may have the id of one of them."""
        for subscription in tuple(self.receivers):
            if subscription.resolve() is None:
                self._remove(subscription)

    def _remove(self, subscription: _Subscription) -> None:
        with contextlib.suppress(ValueError):  # another thread has removed it
            self.receivers.remove(subscription)

    def __repr__(self) -> str:
        return f"<Signal: {self.name} providing_args={sorted(self.providing_args)}>"


class TaskSignal(Signal):
    """A signal about a task.

    During a run, the worker uses `deliver` or `adeliver`, and decides itself where async receivers run. A signal that
    belongs to no run, such as ``task_revoked``, goes through `send`. Its async receivers then run on `receiver_loop`,
    an event loop on a separate thread that runs no tasks.
    """

    def _call_to_end(self, receiver: Callable[[], Any]) -> Any:
        response = receiver()
        if type(response) is not CoroutineType:
            return response
        import asyncio

        # The coroutine may use this thread's Django connections. The wait has no timeout, as a plain receiver has none.
        with lent_connections():
            return asyncio.run_coroutine_threadsafe(response, receiver_loop.running()).result()


class StartupSignal(Signal):
    """A signal that an app sends once, so a receiver that is connected later is never called."""

    _reached: tuple[_Subscription, ...] | None = None
    """The receivers that were connected when the signal was sent, or None before that."""

    def send(self, sender: Any, **named: Any) -> list[tuple[Callable[..., Any], Any]]:
        """See `Signal.send`."""
        self._reached = tuple(self.receivers)
        return super().send(sender, **named)

    def late_receivers(self) -> list[str]:
        """Return the names of the receivers that were connected after the signal was sent."""
        if self._reached is None:
            return []
        late = (each.resolve() for each in tuple(self.receivers) if each not in self._reached)
        return [_name_of(receiver) for receiver in late if receiver is not None]


def _is_internal(receiver: Callable[..., Any]) -> bool:
    return str(getattr(receiver, "__module__", "")).startswith("celeriac.")


def _key(receiver: Any, dispatch_uid: Hashable) -> Hashable:
    if dispatch_uid is not None:
        return ("uid", dispatch_uid)
    if inspect.ismethod(receiver):  # each attribute access creates a new method object
        return (id(receiver.__self__), id(receiver.__func__))
    return id(receiver)


def _reference(receiver: Callable[..., Any], weak: bool) -> Callable[[], Callable[..., Any] | None]:
    if weak:
        with contextlib.suppress(TypeError):  # an object without weak references is held strongly
            return weakref.WeakMethod(receiver) if inspect.ismethod(receiver) else weakref.ref(receiver)
    return lambda: receiver


def _check_receiver(receiver: Callable[..., Any], signal: Signal) -> None:
    if inspect.iscoroutinefunction(receiver) and not signal.awaits:
        raise ValueError(f"receiver {_name_of(receiver)} of signal {signal.name} would never be awaited; use def")
    try:
        parameters = inspect.signature(receiver, follow_wrapped=False).parameters.values()
    except (TypeError, ValueError):  # some built-in functions have no signature
        return
    if not any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters):
        raise ValueError(
            f"receiver {_name_of(receiver)} of signal {signal.name} must accept keyword arguments; add **kwargs"
        )


def _name_of(receiver: Callable[..., Any]) -> str:
    name = getattr(receiver, "__qualname__", None)
    return repr(receiver) if name is None else f"{getattr(receiver, '__module__', '')}.{name}"
