"""The untidy world of a `Site`."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from celeriac import Celeriac
from celeriac._settings.defaults import ENVIRONMENT
from support.untidy.world import SQL_SERVERS, add_leftovers, neighbour, private_app

_STATE_STORES = ("sqlite", "redis", *SQL_SERVERS)
_TASK = re.compile(r"^@app\.task.*\n(?:async )?def (\w+)", re.MULTILINE)
_NAMED_TASK = re.compile(r'^@app\.task.*\bname="(.+?)"', re.MULTILINE)
_ENTRY = re.compile(r'add_periodic_task.*\bname="(.+?)"')


@contextmanager
def untidy_stores(module: Path, client: Celeriac, environment: Mapping[str, str]) -> Iterator[None]:
    """Fill the stores that a process is about to use, and check the neighbour afterwards.

    Args:
        module: The file of the process's app. It is searched for names, because importing it would connect its signals.
        client: The app that has the URLs which `environment` does not set.
        environment: The variables of the process.
    """
    broker_url = _url("broker_url", client, environment) or f"sqlite:///{module.parent}/celeriac.db"
    state_url = client.conf.state_backend or _url("result_backend", client, environment) or broker_url
    if not broker_url.startswith(("amqp", *_STATE_STORES)):
        yield
        return
    with ExitStack() as stack:
        if state_url.startswith(_STATE_STORES):
            source = module.read_text("utf-8") if module.exists() else ""
            tasks = [f"{module.stem}.{name}" for name in _TASK.findall(source)] + _NAMED_TASK.findall(source)
            stack.enter_context(neighbour(state_url, module.stem, tasks, _ENTRY.findall(source)))
            _fill_broker(broker_url, state_url)
        if broker_url.startswith(SQL_SERVERS):
            from support.untidy.open_send import OpenSend  # SQLAlchemy is imported only by the tests that use it

            stack.enter_context(closing(OpenSend(broker_url))).begin()
        yield


def _fill_broker(broker_url: str, state_url: str) -> None:
    with (
        private_app("earlier", broker=broker_url, backend=state_url) as app,
        closing(app._celeriac.make_broker()) as broker,
    ):
        broker.open()
        add_leftovers(broker)
        # This introduces the broker to the state store, or the test's first process would warn that it is new there.
        app.operations.queues.paused_tasks()


def _url(setting: str, client: Celeriac, environment: Mapping[str, str]) -> str | None:
    return next(filter(None, map(environment.get, ENVIRONMENT[setting])), client.conf[setting])
