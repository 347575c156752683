"""While a sandbox is open, the brokers of all apps in the process refuse to work.

The broker objects themselves get another class, because a producer, a control channel or an event dispatcher may have
got its broker before the sandbox was opened. A sandbox's own broker does not come from the registry.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

from celeriac.adapters.registry import BROKER_HOOKS, CLIENT_BROKERS
from celeriac.model import ports

_BLOCKED = {"open", *vars(ports.Broker)} - {name for name in vars(ports.Broker) if name.startswith("_")}
"""The methods and parts of a broker, except `close`."""


@contextmanager
def brokers_blocked(app: object) -> Generator[None]:
    """Make every present and future broker of a client raise RuntimeError. `app` is named in the message."""
    is_open = True
    replaced: list[tuple[Any, type]] = []

    def block(broker: ports.Broker) -> None:
        cls: Any = type(broker)

        def get(self: Any, name: str) -> Any:
            if name in _BLOCKED and is_open and id(self) in CLIENT_BROKERS:
                raise RuntimeError(
                    f"the {self.facts.name} broker cannot be used while the sandbox of {app!r} is open. If the code "
                    "under test uses another app, override the fixture celery_sandbox_app to return that app, or pass "
                    "it to Sandbox(). An app's connections from before the sandbox cannot be used either"
                )
            return cls.__getattribute__(self, name)

        replaced.append((broker, cls))
        broker.__class__ = type(cls.__name__, (cls,), {"__getattribute__": get, "__slots__": ()})

    BROKER_HOOKS.append(block)
    try:
        for reference in CLIENT_BROKERS.valuerefs():
            if (broker := reference()) is not None:
                block(broker)
        yield
    finally:
        is_open = False  # the class may come back if sandboxes end out of order
        BROKER_HOOKS.remove(block)
        for broker, cls in replaced:
            broker.__class__ = cls
