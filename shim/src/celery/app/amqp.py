"""``app.amqp``: the app's queues and router as kombu objects, and task messages as dictionaries."""

from __future__ import annotations

import textwrap
import warnings
from collections.abc import Iterable, Mapping
from functools import cached_property
from typing import Any, NamedTuple

import kombu

from celeriac import Celeriac, uuid
from celeriac.client.options import resolve_options_by_name
from celeriac.core.prepare import prepare
from celeriac.model.context import get_worker_run
from celeriac.model.entities import queue_of
from celeriac.model.errors import NoEffectWarning
from celeriac.settings.adapters import make_entities
from celeriac.wire.headers import STANDARD_HEADERS
from celeriac.wire.protocol2 import headers_of, links_of
from celery._state import get_current_app, workers
from celery.app.base import Celery

__all__ = ["AMQP", "Queues", "Router", "task_message"]

_SAME_NAME = (
    "eta", "expires", "group_index", "retries", "root_id", "parent_id", "shadow", "argsrepr", "kwargsrepr",
    "ignore_result", "replaced_task_nesting", "stamped_headers",
)  # fmt: skip
"""The headers that have the name of their call option."""
_IN_MESSAGE = frozenset(
    {*_SAME_NAME, "countdown", "group_id", "time_limit", "soft_time_limit", "reply_to", "chain", "chord"}
)
"""The call options that `AMQP.create_task_message` takes under the same name."""


class task_message(NamedTuple):  # noqa: N801 - Celery's name
    """A task message of protocol 2, before it is serialized."""

    headers: dict[str, Any]
    properties: dict[str, Any]
    body: tuple[Any, Any, dict[str, Any]]
    sent_event: dict[str, Any] | None


class Queues(dict[str, kombu.Queue]):
    """The app's queues by name. A missing one is created if `task_create_missing_queues` is on."""

    def __init__(self, app: Any) -> None:
        self._app = app
        super().__init__({name: self._describe(name) for name in app.router().queues})

    def _describe(self, name: str) -> kombu.Queue:
        queue = self._app.conf.derived(make_entities).queue(name)
        main = queue.main_exchange
        exchange = kombu.Exchange(main.name, main.type, durable=main.durable, auto_delete=main.auto_delete)
        flags = {"durable": queue.durable, "auto_delete": queue.auto_delete, "exclusive": queue.exclusive}
        return kombu.Queue(queue.name, exchange, queue.routing_key, queue_arguments=queue.arguments or None, **flags)

    def __missing__(self, name: str) -> kombu.Queue:
        if not self._app.conf["task_create_missing_queues"]:
            raise KeyError(name)
        return self.setdefault(name, self._describe(name))

    def add(self, queue: Any, **options: Any) -> kombu.Queue:
        """Add a queue, given as a `Queue` or as a name with options, to `task_queues`. Return it."""
        new = queue_of(options, queue) if isinstance(queue, str) and options else queue_of(queue)
        conf = self._app.conf
        known = conf.derived(make_entities)
        others = [known.queue(name) for name in self._app.router().queues if name != new.name]
        # A name alone gets its own exchange and key, as a queue that is created on demand does.
        conf["task_queues"] = [*others, known.queue(queue) if isinstance(queue, str) and not options else new]
        self[new.name] = self._describe(new.name)
        return self[new.name]

    def select_add(self, queue: Any, **options: Any) -> kombu.Queue:
        """Add a queue and make this app's worker consume from it too. Call it in or before `celeryd_after_setup`."""
        added = self.add(queue, **options)
        self._app.queue_selection.select_add(added.name)
        return added

    def select(self, include: str | Iterable[str] | None) -> None:
        """Make this app's worker consume only from these queues."""
        self._app.queue_selection.select(include)

    def deselect(self, exclude: str | Iterable[str] | None) -> None:
        """Keep this app's worker from consuming from these queues."""
        self._app.queue_selection.deselect(exclude)

    @property
    def consume_from(self) -> dict[str, kombu.Queue]:
        """The queues that the worker starts with, by name."""
        worker = workers.get(self._app)
        names = self._app.queue_selection.apply(self._app.router().queues if worker is None else worker.config.queues)
        return {name: self.get(name) or self._describe(name) for name in names}

    def format(self, indent: int = 0, indent_first: bool = True) -> str:
        """Return one line for each queue in `consume_from`."""
        lines = [
            f".> {name:<16} exchange={queue.exchange.name}({queue.exchange.type}) key={queue.routing_key}"
            for name, queue in sorted(self.consume_from.items())
        ]
        text = textwrap.indent("\n".join(lines), " " * indent)
        return text if indent_first else text.lstrip()


class Router:
    """The app's routing, as ``app.amqp.router`` shows it. It follows the settings, whatever the other arguments are."""

    def __init__(self, routes: Any = None, queues: Any = None, create_missing: Any = False, app: Any = None) -> None:
        self.routes, self.queues, self.create_missing = routes, queues, create_missing
        self.app = app or get_current_app()

    def route(
        self, options: Mapping[str, Any], name: str, args: Any = (), kwargs: Any = None, task_type: Any = None
    ) -> dict[str, Any]:
        """Return `options` completed by the route of the task `name`, with ``queue`` as a `kombu.Queue`."""
        router = self.app.router()
        given = {key: value for key, value in options.items() if value is not None}
        routed = {**router.route(name, args, kwargs, given, task_type), **given}
        return {**routed, "queue": self.app.amqp.queues[router.queue_of(routed)]}


class AMQP:
    """The class of ``app.amqp``.

    With a subclass, each `apply_async` and `send_task` calls `create_task_message` and then `send_task_message`. If it
    overrides `Router` or `router`, that router's ``route`` is called first.
    """

    Connection = BrokerConnection = kombu.Connection
    Consumer = kombu.Consumer
    Producer = kombu.Producer

    def __init__(self, app: Any) -> None:
        self.app = app
        for name in _overridden(type(self), "Queues", "queues_cls", "autoexchange"):
            text = f"{type(self).__name__}.{name} has no effect; declare queues and their exchanges in task_queues"
            warnings.warn(text, NoEffectWarning, stacklevel=2)

    @property
    def queues(self) -> Queues:
        """The app's queues."""
        return self.app.conf.derived(_queues_of)

    @cached_property
    def router(self) -> Router:
        """The app's router."""
        return self.Router()

    @property
    def routes(self) -> Any:
        """The setting `task_routes`."""
        return self.app.conf["task_routes"]

    def Router(self, *_args: Any, **_options: Any) -> Any:  # noqa: N802 - Celery's name
        """Return the app's router."""
        return Router(app=self.app)

    def flush_routes(self) -> None:
        """Do nothing, because a change of `task_routes` applies from the next call."""

    @property
    def default_queue(self) -> kombu.Queue:
        """The queue of calls that match no route."""
        return self.queues[self.app.conf["task_default_queue"]]

    @property
    def default_exchange(self) -> kombu.Exchange:
        """The exchange of queues that name none."""
        exchange = self.app.conf.derived(make_entities).default_exchange
        return kombu.Exchange(exchange.name, exchange.type)

    @property
    def producer_pool(self) -> Any:
        """The same as ``app.producer_pool``."""
        return self.app.producer_pool

    def create_task_message(self, *args: Any, **options: Any) -> task_message:
        """Return the result of `as_task_v2`."""
        return self.as_task_v2(*args, **options)

    def as_task_v2(
        self,
        task_id: str,
        name: str,
        args: Any = None,
        kwargs: Any = None,
        *,
        callbacks: Any = None,
        errbacks: Any = None,
        create_sent_event: bool = False,
        **options: Any,
    ) -> task_message:
        """Build the message of a call. The options are those of `Task.apply_async`."""
        options.update(task_id=task_id, link=callbacks, link_error=errbacks)
        defaults, run = resolve_options_by_name(self.app, name).send, get_worker_run()
        args, kwargs = args or (), kwargs or {}
        call = prepare(defaults, args, kwargs, options, run and run.context, self.app.times.wall(), uuid)
        headers, event = headers_of(call), None
        if create_sent_event:
            event = {key: headers[key] for key in ("root_id", "parent_id", "retries", "eta", "expires")}
            event.update(uuid=task_id, name=name, args=headers["argsrepr"], kwargs=headers["kwargsrepr"])
        properties = {"correlation_id": task_id, "reply_to": call.reply_to}
        return task_message(headers, properties, (args, kwargs, links_of(call)), event)

    def send_task_message(self, producer: Any, name: str, message: task_message, **options: Any) -> Any:
        """Send a message of `create_task_message` and return its result. The options select the queue and so on."""
        headers, properties, (args, kwargs, links), _ = message
        own = {key: headers.get(key) for key in _SAME_NAME} | (headers.get("stamps") or {}) | properties
        own["time_limit"], own["soft_time_limit"] = headers.get("timelimit") or (None, None)
        own.update(task_id=headers["id"], group_id=headers.get("group"), chain=links["chain"], chord=links["chord"])
        own.update(link=links["callbacks"], link_error=links["errbacks"])
        custom = {key: value for key, value in headers.items() if key not in STANDARD_HEADERS}
        options["headers"] = {**custom, **(options.get("headers") or {})}
        return Celeriac.send_task(self.app, name, args, kwargs, **{**own, **options})


def _queues_of(conf: Any) -> Queues:
    return Queues(conf.owner)


class _SendingThroughAmqp(Celery):
    def send_task(self, name: str, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        task_id = str(options.pop("task_id", None) or uuid())
        if _overridden(type(self.amqp), "Router", "router"):
            given = {**resolve_options_by_name(self, name).send.own, **options}
            options = dict(self.amqp.router.route(given, name, args or (), kwargs or {}, self.tasks.get(name)))
        names = _IN_MESSAGE.union(options.get("stamped_headers") or ())
        own = {key: options.pop(key) for key in names & options.keys()}
        own.update(callbacks=options.pop("link", None), errbacks=options.pop("link_error", None))
        message = self.amqp.create_task_message(task_id, name, args, kwargs, **own)
        sent = self.amqp.send_task_message(options.pop("producer", None), name, message, **options)
        return sent if isinstance(sent, self.AsyncResult) else self.AsyncResult(task_id)


def _overridden(cls: Any, *names: str) -> list[str]:
    """Return those of the attributes that a subclass of `AMQP` defines itself."""
    return [name for name in names if getattr(cls, name, None) is not getattr(AMQP, name, None)]


def send_through_amqp(app: Celery) -> None:
    """Make an app send through ``app.amqp``. Apps without a subclass of `AMQP` keep the faster direct path."""
    cls = type(app)
    bases = (_SendingThroughAmqp,) if cls is Celery else (cls, _SendingThroughAmqp)
    app.__class__ = type(cls.__name__, bases, {"__module__": cls.__module__})
