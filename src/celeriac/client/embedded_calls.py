"""Validation of the models in a call and in the calls embedded in its message: later steps, callbacks, map items.

A worker receives them as plain data and cannot know their original types, so the producer has to check them.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from celeriac.client.maps import calls_of_map
from celeriac.client.options import MAP_TASKS, resolve_options_by_name
from celeriac.client.protocols import AppLike
from celeriac.client.resolved import ResolvedOptions
from celeriac.model.call import Call
from celeriac.model.canvas import NODES, Group, Leaf, Node, parts_of
from celeriac.model.errors import EncodeError
from celeriac.wire.arguments import TaskModels
from celeriac.wire.serialization.models import holds_model
from celeriac.wire.serialization.serializers import is_pickle, serializer_named


def check_workflow(app: AppLike, workflow: Node) -> None:
    """Raise EncodeError if a model among the arguments of a later step would not arrive equal."""
    for leaf, models in _steps_with_models(app, (workflow,), False):
        first = workflow
        while parts := parts_of(first):
            first = parts[0]
        carrier = _serializer_of(app, first) if isinstance(first, Leaf) else app.conf["task_serializer"]
        _check_leaf(app, leaf, models, carrier)


def with_models(app: AppLike, resolved: ResolvedOptions, call: Call) -> Call:
    """Check the models in a call and return the call in the form that is sent. Raises like `TaskModels.plain`."""
    _check_embedded(app, call)
    if resolved.models is None:
        return call
    if resolved.by_name:
        resolved.models.check(call.args, call.kwargs, call.serializer)
        return call
    args, kwargs = resolved.models.plain(call.args, call.kwargs, call.serializer)
    return replace(call, args=args, kwargs=kwargs)


def _check_embedded(app: AppLike, call: Call) -> None:
    """Check the callbacks of a call, and its items if it is a map."""
    links = (getattr(link, "node", link) for link in call.callbacks or ())
    for step, step_models in _steps_with_models(app, [link for link in links if isinstance(link, NODES)], True):
        _check_leaf(app, step, step_models, call.serializer)
    if call.task in MAP_TASKS and holds_model(call.kwargs.get("it")):
        for item in calls_of_map(call.task, call.kwargs):
            if (models := resolve_options_by_name(app, item.task).models) is not None:
                models.check(item.args, item.kwargs, call.serializer)


def _steps_with_models(app: AppLike, nodes: Sequence[Node], follows: bool) -> list[tuple[Leaf, TaskModels]]:
    """Return the later steps that have models among their arguments, each with the models of its task.

    `follows` says whether `nodes` themselves are sent later, with a result prepended to their arguments.
    """
    found: list[tuple[Leaf, TaskModels]] = []
    tasks = app.tasks
    pending = [(nodes, follows, False)]
    for parts, first_follows, is_sequence in pending:
        follows = first_follows
        for node in parts:
            if not isinstance(node, Leaf):
                pending.append((parts_of(node), follows, not isinstance(node, Group)))
            else:
                task = tasks.get(node.task) if follows else None
                models = None if task is None else task._celeriac.models()
                if models is not None and holds_model((node.args, dict(node.kwargs))):
                    found.append((node, models))
                if node.links:
                    pending.append((node.links, True, False))
            follows = follows or is_sequence
    return found


def _check_leaf(app: AppLike, leaf: Leaf, models: TaskModels, carrier: str) -> None:
    own = _serializer_of(app, leaf)
    if is_pickle(serializer_named(own)) and not is_pickle(serializer_named(carrier)):
        raise EncodeError(
            f"{leaf.task} uses pickle, but its arguments are first embedded in a {carrier} message, which turns models "
            "into mappings; give the first task serializer='pickle', too"
        )
    models.check(leaf.args if leaf.immutable else (None, *leaf.args), leaf.kwargs, own)


def _serializer_of(app: AppLike, leaf: Leaf) -> str:
    return str(leaf.options.get("serializer") or resolve_options_by_name(app, leaf.task).serializer.name)
