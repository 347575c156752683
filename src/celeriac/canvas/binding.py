"""Whether what follows a task is stored or travels with it: setting `workflow_form`."""

# pyright: reportImportCycles=false

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from celeriac.core.workflow.start import NewId
from celeriac.model.canvas import Leaf, Node, parts_of
from celeriac.model.plans import PlanBuilder
from celeriac.model.ports import Serializer
from celeriac.settings import Settings
from celeriac.settled import settle_by_name
from celeriac.stores_of import broker_url
from celeriac.wire.plans import PlanBinder
from celeriac.wire.serializers import serializer_named

if TYPE_CHECKING:
    from celeriac.app import Celeriac

_OURS_ALONE = frozenset({"memory", "sqlite"})
"""Schemes of brokers on which no worker of Celery listens."""


def form_of(conf: Settings) -> str:
    """The form that the settings ask for."""
    form = conf["workflow_form"]
    if form is None:
        scheme = broker_url(conf).partition(":")[0].lower()
        return "stored" if scheme in _OURS_ALONE and conf["task_protocol"] == 2 else "embedded"
    return str(form)


def stores_plans(app: Celeriac) -> bool:
    """True if what follows is to be stored, and can be."""
    return app.conf.derived(form_of) == "stored" and app.watcher.keeps_keys()


def make_binder(app: Celeriac, new_id: NewId) -> PlanBuilder | None:
    """What makes plans of what follows, if it is stored."""
    if not stores_plans(app):
        return None

    def serializer_of(first: Node) -> Serializer:
        waiting = [first]
        while not isinstance(first := waiting.pop(), Leaf):
            waiting.extend(reversed(parts_of(first)))  # the header of a chord may be empty
        name = first.options.get("serializer")
        return settle_by_name(app, first.task).serializer if name is None else serializer_named(name)

    return PlanBinder(new_id, serializer_of, time.time(), app.conf["workflow_stored_steps_min"])


def require_store(app: Celeriac) -> None:
    """Raise NotImplementedError if the settings ask for what the result store cannot do."""
    if app.conf["workflow_form"] == "stored" and not app.watcher.keeps_keys():
        raise NotImplementedError(
            "workflow_form='stored' needs a result store that keeps keys: set result_backend to one that does, for instance "
            "redis://, or workflow_form to 'embedded'"
        )
