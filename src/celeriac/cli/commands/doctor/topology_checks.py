"""The checks of ``celeriac doctor`` for queues and exchanges that work differently than with Celery.

`check_topology` examines the RabbitMQ queues and exchanges that the settings declare, which are called `Entities`.
`check_outside_counts` concerns tools that ask RabbitMQ or Redis directly for the length of a queue.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from celeriac._core.model.calls.policy import TaskPolicy
from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.stores.entities import Entities
from celeriac._core.rules.wording import listed
from celeriac._settings.adapters import make_state
from celeriac._settings.addresses import backend_url, broker_url
from celeriac._settings.entities import make_entities
from celeriac.app.base import Celeriac
from celeriac.cli.commands.doctor.source_checks import Finding, Level, Source

_RABBITMQ_SCHEMES = frozenset({"amqp", "amqps", "pyamqp", "librabbitmq"})


class _Difference(NamedTuple):
    """A remark on every RabbitMQ queue that is declared with a certain argument, such as ``x-message-ttl``."""

    argument: str
    level: Level
    text: str
    values: tuple[str, ...] = ()
    """The values of the argument that it applies to. Empty for all."""

    def applies_to(self, arguments: Mapping[str, Any]) -> bool:
        return self.argument in arguments and (not self.values or arguments[self.argument] in self.values)


_DIFFERENCES = (
    _Difference(
        "x-dead-letter-exchange",
        "note",
        "a rejected task goes there, and is also kept as a dead letter. Unknown, expired and crashing tasks do not go "
        "there; see `celeriac failures --dead --parked`",
    ),
    _Difference(
        "x-delivery-limit",
        "warning",
        "it counts neither Reject(requeue=True) nor the death of a task's process; use retries and task_crash_limit",
    ),
    _Difference(
        "x-message-ttl", "note", "it starts anew when a delayed task is due, and when an interrupted task returns"
    ),
    _Difference(
        "x-overflow",
        "note",
        "while it is full, delay() raises, and a task with a follow-up for it stays unfinished until there is room",
        values=("reject-publish", "reject-publish-dlx"),
    ),
    _Difference(
        "x-single-active-consumer", "note", "a task that is delayed or interrupted may lose its position in it"
    ),
)
_REVOKED_LATE = (
    "a cancelled task with a countdown shows as REVOKED only when it is due: RabbitMQ cannot list delayed tasks, so "
    "set state_backend to a Redis or SQL database URL to see it at once"
)
_POLICIES = (
    "RabbitMQ's policies cannot be read over AMQP: check `rabbitmqctl list_policies` and `list_operator_policies`. "
    "`expires` deletes delayed tasks and dead letters while no worker runs, `message-ttl` and `max-length` drop dead "
    "letters and parked tasks, and `dead-letter-routing-key` misroutes Celery's delayed tasks. Exempt the queues "
    "celery_delayed_*, celeriac.* and *.dead as the guide RabbitMQ describes. If a policy sets a dead-letter "
    "exchange, name it in the transport option amqp_dead_letter_exchange"
)
_USE_INSTEAD = (
    "scale and alert on the console's metric celeriac_queue_messages; see the guide Monitoring and autoscaling"
)
_NAMED_MAX = 3


def check_outside_counts(app: Celeriac, tasks: Mapping[str, Any]) -> Iterator[Finding]:
    """Report where the broker's own count of a queue leaves out tasks. It does not connect."""
    try:
        scheme = broker_url(app.conf).partition("://")[0]
        in_lanes = sorted(name for name, task in tasks.items() if _is_sent_to_lane(task._celeriac.policy))
    except (CeleriacError, AttributeError, TypeError, ValueError):  # the checks of the settings and the tasks report it
        return
    if scheme in _RABBITMQ_SCHEMES:
        text = "RabbitMQ's message counts leave out delayed tasks, the backlog of a limit, and tasks that run for long"
        yield Finding("note", "queue", f"{text}: {_USE_INSTEAD}")
    elif in_lanes and scheme.startswith(("redis", "valkey", "sentinel")):
        named = listed(in_lanes, _NAMED_MAX)
        text = f"the calls of {named} wait by key outside the queue's list, so LLEN, KEDA's redis scaler and Flower miss them"
        yield Finding("note", "queue", f"{text}: {_USE_INSTEAD}")


def _is_sent_to_lane(policy: TaskPolicy) -> bool:
    """Return whether a task's calls wait in lanes, because they are served, ordered or limited by a key.

    A lane is the part of a queue that holds the calls of one key. On Redis it is not part of the queue's own list.
    """
    return policy.lane is not None or (policy.limits is not None and bool(policy.limits.key_groups))


def check_topology(app: Celeriac, source: Source) -> Iterator[Finding]:
    """Report the differences that apply to the queues in the settings. It does not connect, and sees no policies."""
    conf = app.conf
    try:
        if broker_url(conf).partition("://")[0] not in _RABBITMQ_SCHEMES:
            return
        entities = make_entities(conf)
        # Without a state store, a cancelled task with a countdown gets the state REVOKED only when it is due.
        is_revoked_late = bool(backend_url(conf)) and make_state(conf) is None
    except Exception:  # noqa: BLE001 - a result backend's class may be anyone's; the other checks report the cause
        return

    yield Finding("note", "queue", _POLICIES)
    location = source.location_of("task_queues")
    for name in entities.names():
        arguments = entities.queue(name).arguments
        for difference in _DIFFERENCES:
            if difference.applies_to(arguments):
                text = f"the queue {name} has {difference.argument}: {difference.text}"
                yield Finding(difference.level, "queue", text, location)

    for name in _copying_exchanges(entities):
        text = (
            f"the exchange {name} may copy a task to several queues: a retry goes only to the queue that it came from"
        )
        yield Finding("note", "queue", text, location)

    if is_revoked_late:
        yield Finding("note", "queue", _REVOKED_LATE, source.location_of("result_backend"))


def _copying_exchanges(entities: Entities) -> list[str]:
    """Return the names of the exchanges, other than direct ones, to which several queues are bound."""
    queues: defaultdict[str, set[str]] = defaultdict(set)
    for name in entities.names():
        for exchange, _, _ in entities.queue(name).all_bindings:
            if exchange.type != "direct":
                queues[exchange.name].add(name)
    return sorted(exchange for exchange, names in queues.items() if len(names) > 1)
