"""Tools for testing applications that use Celeriac.

`Sandbox` runs tasks under the test's control, on a simulated clock. `start_worker` runs a real worker on threads of the
test process, and `TestApp` is an app with a private in-memory broker. None of them needs pytest. The fixtures that
provide them are declared in `src/celeriac_pytest/`, so that starting pytest does not import Celeriac.

With a pool of processes, `start_worker` runs the worker in a fork (`forked_worker.py`), and `signal_relay.py` brings
the task signals of its node back to the test.

Authors of adapters use the suites in `celeriac_conformance`, and the faulty network of `celeriac_conformance.proxy`.

How the sandbox joins a test
----------------------------

Read `sandbox.py` first, and then `node.py`, which runs the real engine one iteration at a time.

The fixtures of an async test belong to its event loop, so `loops.py` runs coroutine tasks on that loop. A task that is
sent in a database transaction must not run before the commit, but the sandbox stores its messages in memory.
`alchemy.py` and `django.py` therefore keep such messages back until SQLAlchemy or Django has committed.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from celeriac.testing.app import TestApp, set_trap, setup_default_app
    from celeriac.testing.sandbox import Sandbox
    from celeriac.testing.sent import SentMessage
    from celeriac.testing.worker import start_worker

__all__ = ["Sandbox", "SentMessage", "TestApp", "set_trap", "setup_default_app", "start_worker"]

_MODULES = {
    "Sandbox": "sandbox",
    "SentMessage": "sent",
    "TestApp": "app",
    "set_trap": "app",
    "setup_default_app": "app",
    "start_worker": "worker",
}


def __getattr__(name: str) -> Any:
    # Imported on first use: the tools load the worker, which the many client processes of a suite do not need.
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_MODULES[name]}"), name)
