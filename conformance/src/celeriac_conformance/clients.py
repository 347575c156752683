"""Concurrent users of a store for conformance tests, and timing helpers.

`BackgroundCall` runs one call on another thread. `ClientProcess` is a separate process that executes commands on
request until it is closed, suspended or killed.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Generic, TypeVar, Union

import msgspec

from celeriac._core.model.message import Delivery, Depth, Receipt, Record, SettleResult
from celeriac._core.system.files import wait_for_pipe
from celeriac_conformance.client_program import HEADER, AdapterSpec, ClientReply

T = TypeVar("T")

SCALE_VARIABLE = "CELERIAC_TEST_SCALE"
"""Environment variable with a factor for slow machines. Every time limit of the suites is multiplied by it."""

MIN_WAIT_VARIABLE = "CELERIAC_TEST_MIN_WAIT_S"
"""Seconds that any wait in a suite may take at least. With a large value the suites check only that things happen;
with the default, 0, they also check that they happen promptly."""

_START_BOUND_S = 20.0
"""A new interpreter on a loaded machine may need seconds for its imports."""
_END_BOUND_S = 5.0
_POLL_S = 0.01
_BLOCK_WAIT_S = 0.05


def scale() -> float:
    """Return the factor for time limits, from ``CELERIAC_TEST_SCALE``."""
    return float(os.environ.get(SCALE_VARIABLE, "1"))


def wait_limit_s(bound_s: float) -> float:
    """Return `bound_s`, raised to ``CELERIAC_TEST_MIN_WAIT_S`` times the scale."""
    return max(bound_s, float(os.environ.get(MIN_WAIT_VARIABLE, "0")) * scale())


def wait_until(condition: Callable[[], T], bound_s: float, what: str | Callable[[], str]) -> T:
    """Poll `condition` until it returns a true value, and return that value.

    Args:
        condition: The function to poll.
        bound_s: The time limit in seconds.
        what: Description of the awaited condition for the error message, or a function that returns it.

    Raises:
        AssertionError: The time limit was reached.
    """
    bound_s = wait_limit_s(bound_s)
    deadline = time.monotonic() + bound_s
    while True:
        value = condition()
        if value:
            return value
        if time.monotonic() > deadline:
            description = what if isinstance(what, str) else what()
            raise AssertionError(f"timed out after {bound_s:.1f} s waiting until {description}")
        sleep_for(_POLL_S)


def sleep_for(seconds: float) -> None:
    """Sleep, for tests that depend on real time (leases, expiry, due times)."""
    threading.Event().wait(seconds)


def growing_durations(seconds: float, what: str) -> Iterator[float]:
    """Yield `seconds`, then growing multiples of it, for a check that must complete within that duration.

    The caller breaks out of the loop once it was fast enough. A round in which the machine stalled is inconclusive.

    Raises:
        AssertionError: Even the longest duration was too short.
    """
    for factor in (1, 4, 16, 64):
        yield seconds * factor
    raise AssertionError(f"did not complete within {64 * seconds:g} s: {what}")


class BackgroundCall(Generic[T]):
    """A function call running on its own thread."""

    def __init__(self, function: Callable[[], T]) -> None:
        self._function = function
        self._values: list[T] = []
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        try:
            self._values.append(self._function())
        except BaseException as exc:  # re-raised by result()
            self._error = exc

    @property
    def running(self) -> bool:
        """True until the function has returned or raised."""
        return self._thread.is_alive()

    def allow_to_block(self) -> None:
        """Wait briefly, so that the function reaches the point where it blocks."""
        self._thread.join(_BLOCK_WAIT_S)

    def result(self, bound_s: float) -> T:
        """Return the function's result or raise its exception. Raises AssertionError after `bound_s` seconds."""
        bound_s = wait_limit_s(bound_s)
        self._thread.join(bound_s)
        if self._thread.is_alive():
            raise AssertionError(f"the call is still running after {bound_s:.1f} s")
        if self._error is not None:
            raise self._error
        return self._values[0]


def adapter_path(adapter: Any) -> str:
    """Return the import path of a class as ``module:name``."""
    return f"{adapter.__module__}:{adapter.__qualname__}"


_REPLY_TYPES: Mapping[str, Any] = {
    "take": list[Delivery],
    "settle": SettleResult,
    "extend": list[Receipt],
    "depth": list[Depth],
    "churn": list[tuple[str, int]],
    "publish_on": list[str],
    "write_on": list[str],
    "relay_on": list[str],
    "read": list[Union[Record, None]],
    "wait": list[Record],
}
"""Reply types of the commands that need conversion. All other replies are plain values."""


def start_interpreter(arguments: Sequence[str], env: Mapping[str, str]) -> subprocess.Popen[bytes]:
    """Start Python with pipes as its stdin and stdout. Unlike a fork, it inherits no state from this process."""
    return subprocess.Popen([sys.executable, *arguments], stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=env)


class ClientProcess:
    """A subprocess that opens one adapter and executes commands on it. Call `ready` first.

    Args:
        spec: The adapter to open.
    """

    def __init__(self, spec: AdapterSpec) -> None:
        paths = os.pathsep.join(path for path in sys.path if path)
        arguments = ["-m", "celeriac_conformance.client_program", msgspec.json.encode(spec).decode()]
        self._process = start_interpreter(arguments, {**os.environ, "PYTHONPATH": paths})
        self._asked: deque[str] = deque(["open"])
        self._buffer = b""

    @property
    def pid(self) -> int:
        """The process id."""
        return self._process.pid

    def ready(self) -> ClientProcess:
        """Wait until the adapter is open and return self."""
        self.answer(_START_BOUND_S)
        return self

    def ask(self, command: str, *arguments: object) -> None:
        """Send a command without waiting. `answer` returns its result."""
        frame = msgspec.msgpack.encode((command, arguments))
        if self._process.stdin is None:  # pragma: no cover - always a pipe
            raise AssertionError("the client has no input")
        self._process.stdin.write(HEADER.pack(len(frame)) + frame)
        self._process.stdin.flush()
        self._asked.append(command)

    def answer(self, bound_s: float = 10.0) -> Any:
        """Return the result of the oldest unanswered command.

        Raises:
            AssertionError: The command raised, or did not finish within `bound_s` seconds.
            EOFError: The process has exited.
        """
        command = self._asked.popleft()
        return self._value(command, bound_s)

    def call(self, command: str, *arguments: object) -> Any:
        """Send a command and return its result."""
        self.ask(command, *arguments)
        return self.answer()

    def confirmed(self, bound_s: float = 10.0) -> list[str]:
        """Return the next ids confirmed by a running ``publish_on``, ``write_on`` or ``relay_on`` command.

        Raises:
            EOFError: The process has exited.
        """
        ids: list[str] = self._value("publish_on", bound_s)
        return ids

    def next_reply(self, command: str, bound_s: float = 10.0) -> Any:
        """Return the next intermediate reply of the running command."""
        return self._value(command, bound_s)

    def remaining_confirmed(self) -> list[str]:
        """Return the confirmed ids that have not been read yet. Call it after `kill`."""
        ids: list[str] = []
        while True:
            try:
                ids.extend(self.confirmed())
            except EOFError:
                return ids

    def signal(self, number: int) -> None:
        """Send the process a signal."""
        self._process.send_signal(number)

    def kill(self) -> None:
        """Kill the process with SIGKILL and wait until it is gone."""
        self._process.kill()
        self._process.wait(_END_BOUND_S * scale())

    def close(self) -> None:
        """Stop the process gracefully, or kill it if it does not exit. Idempotent."""
        stdin = self._process.stdin
        stdout = self._process.stdout
        if stdin is not None and not stdin.closed:
            try:
                stdin.close()
            except BrokenPipeError:
                self._process.kill()  # it should have exited already
        try:
            self._process.wait(_END_BOUND_S * scale())
        except subprocess.TimeoutExpired:
            self.kill()
        if stdout is not None:
            stdout.close()

    def _value(self, command: str, bound_s: float) -> Any:
        deadline = time.monotonic() + wait_limit_s(bound_s * scale())
        length = HEADER.unpack(self._exactly(HEADER.size, deadline, command))[0]
        answer = msgspec.msgpack.decode(self._exactly(length, deadline, command), type=ClientReply)
        if answer.error:
            raise AssertionError(f"{command} in process {self.pid} raised {answer.error}")
        kind = _REPLY_TYPES.get(command)
        return answer.value if kind is None else msgspec.convert(answer.value, kind)

    def _exactly(self, count: int, deadline: float, command: str) -> bytes:
        if self._process.stdout is None:  # pragma: no cover - always a pipe
            raise AssertionError("the client has no output")
        descriptor = self._process.stdout.fileno()
        while len(self._buffer) < count:
            left_s = deadline - time.monotonic()
            if left_s <= 0 or not wait_for_pipe(descriptor, left_s):
                raise AssertionError(f"process {self.pid} did not answer {command!r} in time")
            chunk = os.read(descriptor, 1 << 16)
            if not chunk:
                raise EOFError(f"process {self.pid} ended before it answered {command!r}")
            self._buffer += chunk
        head = self._buffer[:count]
        self._buffer = self._buffer[count:]
        return head
