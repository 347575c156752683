"""The queues, exchanges and permissions that an app needs on RabbitMQ."""

from __future__ import annotations

import copy
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from celeriac._core.model.stores.entities import DIRECT, Entities, Queue
from celeriac._core.model.stores.requirements import BrokerUsage, Requirements, Resource
from celeriac.adapters.amqp import celery_delays
from celeriac.adapters.amqp.browse import LOCK_PREFIX
from celeriac.adapters.amqp.bus import BusOptions
from celeriac.adapters.amqp.client.probe import PROBE_QUEUE
from celeriac.adapters.amqp.client.url import AmqpAddress
from celeriac.adapters.amqp.consumer.dispatch import FRONT_PREFIX, HOLD_PREFIX
from celeriac.adapters.amqp.consumer.keep_alive import SENTINEL
from celeriac.adapters.amqp.dead_letters import PARKED, dead_queue
from celeriac.adapters.amqp.declare import SCRATCH_PREFIX

_ALL = ("configure", "write", "read")
"""In the order of ``rabbitmqctl set_permissions``."""
_UNBOUND = ("configure", "read")
"""For a queue that is reached through the default exchange. Only a binding needs ``write`` on a queue."""
_RESULT_QUEUES = {
    "rpc": ("????????-????-????-????-????????????",),
    "amqp": ("*celery-*-meta-*", "*celeriac-kv-*"),
}
_SCOPES_NOTE = "# An OAuth 2 token needs these permissions as scopes instead; this command does not affect it."
_GENERATED_ID = re.compile(r"[0-9a-f-]{36}$")


def requirements_of(
    usage: BrokerUsage, entities: Entities, address: AmqpAddress, options: Mapping[str, Any]
) -> Requirements:
    """Return the resources of an app, and the command that gives the user of `address` the permissions on them."""
    entities = copy.deepcopy(entities)  # looking up a queue adds it
    names = [*usage.queues, f"*{DIRECT}"] if usage.has_direct_queues else usage.queues
    found = [resource for name in names for resource in _of_queue(entities.queue(name), options)]
    found += [Resource("exchange", name, ("configure", "write"), "routing") for name in usage.exchanges]
    found += _shared(usage, BusOptions.of(options))

    first, *others = address.endpoints
    if others:
        found.append(Resource("queue", PROBE_QUEUE, ("configure",), "health of servers"))

    resources = list(dict.fromkeys(found))
    patterns = [_pattern(resources, right) for right in _ALL]

    is_user_in_url = address.credentials is None and address.login_method != "EXTERNAL"
    user = shlex.quote(first.user) if is_user_in_url else '"${RABBITMQ_USER:?}"'
    command = f"rabbitmqctl set_permissions -p {shlex.quote(address.vhost)} {user} {shlex.join(patterns)}"
    return Requirements(resources, command if address.credentials is None else f"{_SCOPES_NOTE}\n{command}")


def _of_queue(queue: Queue, options: Mapping[str, Any]) -> Iterator[Resource]:
    name = _GENERATED_ID.sub("*", queue.name) if queue.is_broadcast else queue.name
    yield Resource("queue", name, _ALL, "tasks")
    for exchange, _, _ in queue.all_bindings:
        yield Resource("exchange", exchange.name, _ALL if exchange.is_declared else ("write", "read"), "routing")
    yield Resource("queue", dead_queue(name), _UNBOUND, "dead letters")
    if onward := queue.arguments.get("x-dead-letter-exchange") or options.get("amqp_dead_letter_exchange"):
        yield Resource("exchange", onward, ("write",), "rejected tasks")


def _shared(usage: BrokerUsage, bus: BusOptions) -> Iterator[Resource]:
    yield Resource("exchange", "amq.default", ("write",), "sending to a queue")
    yield Resource("queue", PARKED, _ALL, "unknown tasks")
    yield Resource("queue", f"{HOLD_PREFIX}*", _UNBOUND, "long tasks")
    yield Resource("queue", f"{FRONT_PREFIX}*", _UNBOUND, "interrupted tasks")
    yield Resource("queue", f"{SCRATCH_PREFIX}*", ("configure",), "creating queues safely")
    yield Resource("exchange", f"{SCRATCH_PREFIX}*", ("configure",), "the broker's identity")
    yield Resource("queue", SENTINEL, ("configure",), "noticing expiry")
    yield Resource("queue", f"{LOCK_PREFIX}*", ("configure",), "listing dead letters, and schedulers")
    yield Resource("queue", f"{celery_delays.PREFIX}*", _ALL, "delays")
    yield Resource("exchange", f"{celery_delays.PREFIX}*", _ALL, "delays")
    yield Resource("exchange", bus.event_exchanges[0], _ALL, "events")
    yield Resource("queue", f"{bus.event_prefix}.*", _ALL, "events")

    if usage.control_topic:
        yield Resource("exchange", usage.control_topic, _ALL, "remote control")
        yield Resource("exchange", f"reply.{usage.control_topic}", _ALL, "remote control")
        yield Resource("queue", f"*.{usage.control_topic}", _ALL, "remote control")
    for name in _RESULT_QUEUES.get(usage.result_store, ()):
        yield Resource("queue", name, _UNBOUND, "results")


def _pattern(resources: Sequence[Resource], right: str) -> str:
    """Return the regular expression for one permission. The server applies it to queues and exchanges alike."""
    names = dict.fromkeys(re.escape(each.name) for each in resources if right in each.rights)
    choices = "|".join(names).replace(r"\*", ".*").replace(r"\?", ".").replace(r"\-", "-")
    return f"^({choices})$"
