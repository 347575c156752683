"""Import errors that explain which parts of Celery are not supported."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType

WAITING: dict[str, str] = {
    "celery.apps": "programs made of the worker's parts are",
    "celery.app.trace": "hooks into the running of tasks are",
    "celery.app.amqp": "replacements for the sending of messages are",
    "celery.app.log.Logging": "replacements for the set-up of logs are",
    "celery.loaders": "loaders are",
}
"""Unsupported modules and names, each with the start of the sentence that explains its import error."""

INSIDE: dict[str, tuple[str, str]] = {
    "celery.app": ("annotations autoretry builtins routes", "use the settings and options that they serve"),
    "celery.backends": (
        """arangodb asynchronous azureblockblob cache cassandra consul cosmosdbsql couchbase couchdb dynamodb
        elasticsearch filesystem gcs mongodb redis rpc s3""",
        "select a result store by its URL, in result_backend",
    ),
    "celery.bin": (
        "amqp beat call control events graph list logtool migrate multi purge result shell upgrade worker",
        "use app.worker_main(), or celery.bin.celery.main()",
    ),
    "celery.concurrency": ("asynpool", "select a pool with -P, or subclass celery.concurrency.base.BasePool"),
    "celery.contrib.testing": ("manager mocks", "use start_worker and the fixtures"),
    "celery.events": ("cursesmon dumper event", "use app.events, or the command `celery events`"),
    "celery.security": ("certificate key serialization utils", "use app.setup_security()"),
    "celery.worker": (
        "heartbeat loops pidbox state strategy",
        "use a bootstep, which has worker.active_requests and worker.stats(), or a signal",
    ),
    "celery.worker.consumer": (
        "agent connection control delayed_delivery events gossip heart mingle tasks",
        "import its class from celery.worker.consumer",
    ),
    "celery.utils": (
        "abstract annotations deprecated graph quorum_queues static sysinfo term threads timer2",
        "use the standard library or a third-party package",
    ),
}
"""By package: Celery's internal modules, which Celeriac does not provide, and the alternative to suggest."""


class NotThereYet(ImportError):
    """The error for importing a part of Celery that Celeriac does not provide."""


def refusal(name: str) -> NotThereYet:
    """Return the import error for a name in `WAITING`."""
    return NotThereYet(
        f"{name} cannot be imported: {WAITING[name]} not in this version of Celeriac yet "
        "(docs/guides/migrate-from-celery.md lists the missing features)",
        name=name,
    )


def _refusal_of_inside(name: str) -> NotThereYet | None:
    package, _, module = name.rpartition(".")
    modules, instead = INSIDE.get(package, ("", ""))
    if module not in modules.split():
        return None
    return NotThereYet(f"{name} cannot be imported: it is a part of Celery's own engine; {instead}", name=name)


def missing(module: str, name: str) -> Exception:
    """Return the exception that `module` should raise for a missing attribute."""
    if f"{module}.{name}" in WAITING:
        return refusal(f"{module}.{name}")
    return AttributeError(f"module {module!r} has no attribute {name!r}")


def install() -> None:
    """Install the import hook that explains unsupported modules. Idempotent."""
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.append(_Finder())


class _Finder:
    """The last finder on `sys.meta_path`, consulted only for modules that no other finder has found."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname in WAITING:
            raise refusal(fullname)
        inside = _refusal_of_inside(fullname)
        if inside is not None:
            raise inside
        return None
