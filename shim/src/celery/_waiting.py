"""Import errors that explain which parts of Celery are not supported."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType

INSIDE: dict[str, tuple[str, str]] = {
    "celery.app": ("annotations autoretry builtins", "use the settings and options that they serve"),
    "celery.apps": ("multi", "use the command `celery multi`"),
    "celery.backends": (
        """arangodb asynchronous azureblockblob cache cassandra consul cosmosdbsql couchbase couchdb dynamodb
        elasticsearch filesystem gcs mongodb rpc s3""",
        "select a result store by its URL, in result_backend",
    ),
    "celery.bin": (
        "amqp beat call control events graph list logtool migrate multi purge result shell upgrade worker",
        "use app.worker_main(), or celery.bin.celery.main()",
    ),
    "celery.concurrency": ("asynpool", "select a pool with -P, or subclass celery.concurrency.base.BasePool"),
    "celery.events": ("cursesmon dumper", "use app.events, or the command `celery events`"),
    "celery.security": ("certificate key serialization utils", "use app.setup_security()"),
    "celery.worker": (
        "heartbeat loops pidbox",
        "use a bootstep, which has worker.active_requests and worker.stats(), or a signal",
    ),
    "celery.worker.consumer": ("delayed_delivery", "the worker declares what delayed tasks need by itself"),
    "celery.utils": (
        "annotations deprecated graph quorum_queues static sysinfo term timer2",
        "use the standard library or a third-party package",
    ),
}
"""By package: Celery's internal modules, which Celeriac does not provide, and the alternative to suggest."""


class NotThereYet(ImportError):
    """The error for importing a part of Celery that Celeriac does not provide."""


def _refusal_of_inside(name: str) -> NotThereYet | None:
    package, _, module = name.rpartition(".")
    modules, instead = INSIDE.get(package, ("", ""))
    if module not in modules.split():
        return None
    return NotThereYet(f"{name} cannot be imported: it is a part of Celery's own engine; {instead}", name=name)


def install() -> None:
    """Install the import hook that explains unsupported modules. Idempotent."""
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.append(_Finder())


class _Finder:
    """The last finder on `sys.meta_path`, consulted only for modules that no other finder has found."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        inside = _refusal_of_inside(fullname)
        if inside is not None:
            raise inside
        return None
