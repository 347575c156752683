"""Base class of all conformance suites: subclass hooks, a fresh store per test, and client processes.

Hooks are plain attributes and methods, and tests take no fixtures, so a suite can also run outside a pytest session
(`celeriac_conformance.mutation.run_test`).
"""

from __future__ import annotations

import tempfile
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, ClassVar, TypeVar

import pytest

from celeriac._core.system.files import descriptor_count
from celeriac_conformance.client_program import AdapterSpec
from celeriac_conformance.clients import ClientProcess, adapter_path, scale, wait_limit_s, wait_until

LONG_LEASE_S = 30.0
"""A lease long enough not to expire during a test."""
PROMPT_S = 2.0
"""Time limit, before scaling, for anything that must happen promptly.

It is far above any adapter's latency and far below the timeouts that would otherwise end the wait.
"""
LONG_WAIT_S = 20.0
"""A timeout so long that only a wakeup ends the wait within a test's time limit."""
NEVER_S = 3600.0
"""A delay that outlasts any test."""
_ROUNDS = 6

_Test = TypeVar("_Test", bound=Callable[..., None])


def prompt_s() -> float:
    """Return the seconds within which something counts as prompt in this run."""
    return wait_limit_s(PROMPT_S * scale())


def depends_on_timing(test: _Test) -> _Test:
    """Declare that a test's verdict depends on luck or on the speed of the machine.

    This sets the function's attribute ``depends_on_timing``, so ``pytest -k 'not depends_on_timing'`` leaves it out.
    A mark of pytest would have to be registered by every project that runs the suites.
    """
    vars(test)["depends_on_timing"] = True
    return test


class StoreTestBase:
    """Base class of the suites. A subclass sets `adapter` and implements `new_url`."""

    adapter: ClassVar[type[Any]]
    """The class under test, constructed as ``adapter(url, options)``, importable by other processes."""
    options: ClassVar[Mapping[str, Any]] = {}
    """Additional constructor options, as plain values. Override `options_for` if they depend on the URL."""
    same_histories: ClassVar[bool] = False
    """Use the same random histories on every run and do not shrink failures. For testing the suite itself."""
    histories: ClassVar[int] = 50
    """Number of random histories if ``CELERIAC_TEST_EXAMPLES`` is not set. Lower it if operations are slow."""
    size_percent: ClassVar[int] = 100
    """Scales the numbers of messages, records and repetitions in bulk and concurrency tests. For slow emulators."""
    bad_urls: ClassVar[Sequence[str]] = ()
    """URLs that the adapter must refuse. ``{folder}`` is replaced with the test's temporary folder."""

    def new_url(self, folder: Path) -> str:
        """Return the URL of a fresh, empty store.

        Args:
            folder: An empty temporary folder that is deleted after the test.
        """
        raise NotImplementedError("override new_url to return the URL of a fresh store")

    def cost_probe(self, adapter: Any) -> Any:
        """Return a `costs.CostProbe` for an open adapter, or None to skip the cost tests."""
        return None

    def setup_method(self) -> None:
        """Create a temporary folder and the URL of a fresh store."""
        self._stack = ExitStack()
        # A failed test may leave threads writing to the folder. A cleanup error must not mask that failure.
        folder = tempfile.TemporaryDirectory(prefix="celeriac-suite-", ignore_cleanup_errors=True)
        self.folder = Path(self._stack.enter_context(folder))
        self.url = self.fresh_url()

    def teardown_method(self) -> None:
        """Close everything that the test opened, in reverse order."""
        self._stack.close()

    def sized(self, count: int, least: int = 4) -> int:
        """Return `count` scaled by `size_percent`, but at least `least`."""
        return max(least, count * self.size_percent // 100)

    def fresh_url(self) -> str:
        """Return the URL of another fresh store."""
        return self.new_url(Path(tempfile.mkdtemp(dir=self.folder)))

    def open_adapter(self, adapter: type[Any], url: str, lease_s: float = LONG_LEASE_S) -> Any:
        """Return an open adapter that is closed after the test."""
        made = adapter(url, self.options_with(lease_s, url))
        made.open()
        self._stack.callback(made.close)
        return made

    def options_for(self, url: str) -> Mapping[str, Any]:
        """Return additional constructor options, as plain values, for an adapter at `url`."""
        return self.options

    def options_with(self, lease_s: float, url: str = "") -> dict[str, Any]:
        """Return all constructor options for an adapter at `url`, by default the test's URL."""
        return {"lease_s": lease_s, "connect_timeout_s": 4.0 * scale(), **self.options_for(url or self.url)}

    def client(self, lease_s: float = LONG_LEASE_S, adapter: type[Any] | None = None) -> ClientProcess:
        """Start a client process on the same store, without waiting for it. It is closed after the test."""
        client = ClientProcess(AdapterSpec(adapter_path(adapter or self.adapter), self.url, self.options_with(lease_s)))
        self._stack.callback(client.close)
        return client

    def assert_releases(self, adapter: type[Any], use: Callable[[Any], object]) -> None:
        """Assert that repeatedly opening, using and closing an adapter leaks no descriptors or threads."""

        def once() -> None:
            made = adapter(self.url, self.options_with(LONG_LEASE_S))
            made.open()
            try:
                use(made)
            finally:
                made.close()

        once()  # the first use allocates process-wide resources
        before = held_resources()
        for _ in range(_ROUNDS):
            once()
        # Threads may need a moment to end.
        wait_until(
            lambda: all(now <= then for now, then in zip(held_resources(), before, strict=True)),
            prompt_s(),
            lambda: f"descriptors and threads are released: {before} before, {held_resources()} after {_ROUNDS} rounds",
        )

    def needs(self, holds: bool, why: str) -> None:
        """Skip the test with the reason `why` unless `holds` is true."""
        if not holds:
            pytest.skip(f"{self.adapter.__name__}: {why}")


def held_resources() -> tuple[int, int]:
    """Return the number of open file descriptors and the number of running threads."""
    try:
        return descriptor_count(), threading.active_count()
    except FileNotFoundError as error:
        pytest.skip(f"descriptors cannot be counted without {error.filename}")
