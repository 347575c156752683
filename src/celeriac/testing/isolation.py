"""While a sandbox is open, the brokers of all apps in the process refuse to work.

The methods of the broker objects themselves are replaced, because a producer, a control channel or an event dispatcher
may have got its broker before the sandbox was opened. A sandbox's own broker does not come from the registry.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial
from typing import Any

from celeriac.adapters.registry import BROKER_HOOKS, CLIENT_BROKERS
from celeriac.model.ports import Broker, BrokerAdmin, Bus, SupportsTopology, SupportsTransactions

_PORTS = (Broker, BrokerAdmin, Bus, SupportsTopology, SupportsTransactions)
_METHODS = {name for port in _PORTS for name, value in vars(port).items() if callable(value) and name[0] != "_"}


@contextmanager
def brokers_blocked(app: object) -> Generator[None]:
    """Make every present and future broker of a client raise RuntimeError. `app` is named in the message."""
    is_open = True
    replaced: list[tuple[Broker, str, Any]] = []

    def refuse(broker: Broker, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if is_open and id(broker) in CLIENT_BROKERS:
            raise RuntimeError(
                f"the {broker.facts.name} broker cannot be used while the sandbox of {app!r} is open. If the code under "
                "test uses another app, override the fixture celery_sandbox_app to return that app, or pass it to "
                "Sandbox(). An app's connections from before the sandbox cannot be used either"
            )
        return method(*args, **kwargs)

    def block(broker: Broker) -> None:
        for name in _METHODS - {"close"}:
            if hasattr(broker, name):
                replaced.append((broker, name, vars(broker).get(name)))
                setattr(broker, name, partial(refuse, broker, getattr(broker, name)))

    BROKER_HOOKS.append(block)
    try:
        for reference in CLIENT_BROKERS.valuerefs():
            if (broker := reference()) is not None:
                block(broker)
        yield
    finally:
        is_open = False  # also for a method that somebody has kept
        BROKER_HOOKS.remove(block)
        for broker, name, own in reversed(replaced):
            vars(broker).pop(name, None)
            if own is not None:
                setattr(broker, name, own)
