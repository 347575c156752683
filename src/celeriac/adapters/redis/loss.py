"""The settings with which a Redis server is known to lose work, so that a worker refuses it.

| Setting | What it loses | A risk for |
|---|---|---|
| A Django cache in the same database | Everything, at ``cache.clear()`` | Every app |
| ``maxmemory`` and an ``allkeys-*`` policy | Any key, including queues | Every app |
| ``maxmemory`` and a ``volatile-*`` policy | Keys that expire, including journals, but no queue | Durable tasks |
| Neither an append-only file nor a replica | The writes since the last snapshot, when it dies | Durable tasks |

A server that has only results loses no work. `diagnostics.py` warns of its settings.

The facts come from INFO. One that is missing there, as on Kvrocks or for a user without that right, is not a risk.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from celeriac._core.model.ports.loss import Contents, LossCheck
from celeriac.adapters.redis.client.errors import ServerError
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.client.url import RedisAddress
from celeriac.adapters.redis.diagnostics import eviction_policy, fetch_facts

_WORDS: Mapping[Contents, str] = {
    "tasks": "tasks and their state",
    "state": "the state of tasks, such as limits, schedules and journals",
    "results": "results",
}
_SETTINGS: Mapping[Contents, str] = {
    "tasks": "broker_url (the environment variable CELERY_BROKER_URL)",
    "state": "state_backend or result_backend",
    "results": "result_backend",
}
"""The setting that names a store."""


class RedisLossCheck(LossCheck):
    """The risks of one database. `connection` returns the connection of the open store."""

    def __init__(self, address: RedisAddress, connection: Callable[[], SharedRedisConnection]) -> None:
        self._address = address
        self._connection = connection
        self.server_id = address.server_id
        self.is_accepted = address.accepts_loss

    def of_app(self, contents: Contents) -> Sequence[str]:
        """See `LossCheck.of_app`."""
        from celeriac.adapters.redis.django_caches import caches_at  # imported lazily: senders do not need it

        # The order matters: one variable often names both, and a store that moves leaves its contents behind.
        return [
            f"The Redis database {self.server_id}/{self._address.db} is also the Django cache {name!r}, so "
            f"cache.clear() deletes {_WORDS[contents]}. Keep {_SETTINGS[contents]} on this database, and set it "
            "explicitly if it follows the cache's URL. Do the same for any other of broker_url, result_backend "
            f"(CELERY_RESULT_BACKEND) and state_backend that follows it. Then give CACHES[{name!r}] another database "
            "number or server."
            for name in caches_at(self._address)
        ]

    def of_server(self, contents: Contents, *, has_durable_tasks: bool) -> Sequence[str]:
        """See `LossCheck.of_server`."""
        shared = self._connection()
        facts = fetch_facts(shared)
        risks: list[str] = []

        policy = eviction_policy(facts)
        if policy.startswith("allkeys") or (policy and has_durable_tasks):
            lost = _WORDS[contents] if policy.startswith("allkeys") else "the journals of durable tasks"
            risks.append(
                f"The Redis server {self.server_id} has maxmemory and maxmemory-policy {policy}, so when it is full it "
                f"deletes {lost}; set maxmemory-policy noeviction."
            )

        if has_durable_tasks and _has_only_memory(facts) and (fix := _how_to_persist(shared)):
            risks.append(
                f"The Redis server {self.server_id} has neither an append-only file nor a replica, so it forgets "
                f"durable tasks when it dies; {fix}."
            )
        return risks

    def pin(self, keys: Sequence[str]) -> None:
        """Load an empty script for each key. An ``allkeys-*`` policy evicts any key, but no script."""
        self._connection().run([("SCRIPT", "LOAD", self._script_for(key)) for key in keys])

    def are_pinned(self, keys: Sequence[str]) -> bool:
        """See `LossCheck.are_pinned`."""
        from hashlib import sha1  # imported lazily: senders do not need it

        digests = [sha1(self._script_for(key), usedforsecurity=False).hexdigest() for key in keys]
        (reply,) = self._connection().run([("SCRIPT", "EXISTS", *digests)])
        return not isinstance(reply, ServerError) and all(reply)

    def _script_for(self, key: str) -> bytes:
        return f"-- celeriac {self._address.db} {self._address.prefix!r} {key}".encode()


def _has_only_memory(facts: Mapping[str, str]) -> bool:
    """Return whether the server reports that it has no append-only file, and has had no replica lately."""
    # The backlog outlasts the last replica by ``repl-backlog-ttl``, an hour by default, so a replica may be restarting.
    has_no_replica = facts.get("connected_slaves") == "0" and facts.get("repl_backlog_active") != "1"
    return facts.get("aof_enabled") == "0" and has_no_replica


def _how_to_persist(shared: SharedRedisConnection) -> str:
    """Return how to turn on the append-only file, or "" if the server has no CONFIG command.

    Such a service may keep its data by means that INFO omits. The configuration alone is no fix, because a server that
    restarts with ``appendonly yes`` and without that file is empty.
    """
    steps = "run CONFIG SET appendonly yes, and then put appendonly yes into its configuration"
    (reply,) = shared.run([("CONFIG", "GET", "appendonly")])
    if not isinstance(reply, ServerError):
        return steps
    if reply.code == "NOPERM":
        return (
            "this app's user may not change that, so turn on persistence in the settings of the hosting service, or "
            f"have the server's administrator {steps}"
        )
    return ""
