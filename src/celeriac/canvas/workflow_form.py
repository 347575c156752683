"""The `workflow_form` setting: whether the remaining steps of a workflow are stored or embedded in each message."""

from __future__ import annotations

import time

from msgspec import Struct

from celeriac.client.encrypted_calls import is_encrypted_run
from celeriac.client.options import resolve_options_by_name
from celeriac.client.protocols import AppLike
from celeriac.model.canvas import Leaf, Node, parts_of
from celeriac.model.context import Run
from celeriac.model.derived_ids import DerivedIds
from celeriac.model.plans import PlanBuilder
from celeriac.model.ports import Serializer
from celeriac.settings import Settings
from celeriac.settings.adapters import broker_url
from celeriac.settings.serializers import app_serializer
from celeriac.wire.plans import PlanEncoder

_CELERIAC_ONLY_SCHEMES = frozenset({"memory", "sqlite"})
"""URL schemes of the brokers that no Celery worker can consume from."""


def resolve_workflow_form(conf: Settings) -> str:
    """Return the workflow form that the settings select: ``stored`` or ``embedded``."""
    form = conf["workflow_form"]
    if form is None:
        scheme = broker_url(conf).partition(":")[0].lower()
        return "stored" if scheme in _CELERIAC_ONLY_SCHEMES and conf["task_protocol"] == 2 else "embedded"
    return str(form)


class WorkflowSettings(Struct, frozen=True):
    """The settings that every send of a workflow reads."""

    always_eager: bool
    is_stored: bool
    """Whether the settings select stored workflows, explicitly or by default."""
    must_store: bool
    steps_min: int
    is_indexed: bool
    """Whether workers may be recording the index of workflows, as they do by default on SQLite."""


def workflow_settings(conf: Settings) -> WorkflowSettings:
    """Read the settings for workflows. Use it through `Settings.derived`."""
    is_stored = resolve_workflow_form(conf) == "stored"
    return WorkflowSettings(
        always_eager=bool(conf["task_always_eager"]),
        is_stored=is_stored,
        must_store=conf["workflow_form"] == "stored",
        steps_min=conf["workflow_stored_steps_min"],
        is_indexed=is_stored if conf["worker_task_history"] is None else bool(conf["worker_task_history"]),
    )


def make_plan_builder(app: AppLike, ids: DerivedIds, after: Run | None = None) -> PlanBuilder | None:
    """Return the builder of stored workflow plans, or None if workflows are embedded in messages."""
    settings = app.conf.derived(workflow_settings)
    if not settings.is_stored or not app.result_consumer.keeps_keys():
        return None

    def serializer_of(first: Node) -> Serializer:
        waiting = [first]
        while not isinstance(first := waiting.pop(), Leaf):
            waiting.extend(reversed(parts_of(first)))  # the header of a chord may be empty
        name = "encrypted" if is_encrypted_run(after) else first.options.get("serializer")
        return resolve_options_by_name(app, first.task).serializer if name is None else app_serializer(app.conf, name)

    return PlanEncoder(ids, serializer_of, time.time(), settings.steps_min)


def require_store(app: AppLike) -> None:
    """Raise NotImplementedError if `workflow_form` is ``stored`` and the result backend cannot store workflows."""
    if app.conf.derived(workflow_settings).must_store and not app.result_consumer.keeps_keys():
        raise NotImplementedError(
            "workflow_form='stored' needs a result backend with key-value storage: set result_backend to one that has it, "
            "such as redis://, or set workflow_form to 'embedded'"
        )
