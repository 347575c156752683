"""The tasks that every app has, under the names that workflows on the wire call them by."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from celeriac.canvas.chords import chord
from celeriac.canvas.making import signature
from celeriac.canvas.mapped import chunks
from celeriac.result import result_from_tuple

if TYPE_CHECKING:
    from celeriac.app import Celeriac


def add_built_in_tasks(app: Celeriac) -> None:
    """Give them to an app."""
    for name, body in _BODIES.items():
        app.task(name=f"celery.{name}", bind=True, typing=False)(body)


def _accumulate(_self: Any, *args: Any, index: int | None = None) -> Any:
    """All its arguments, or that at `index`."""
    return args if index is None else args[index]


def _map(self: Any, task: Mapping[str, Any], it: Iterable[Any]) -> Any:
    return _each(self.app, task, ((item,) for item in it))


def _starmap(self: Any, task: Mapping[str, Any], it: Iterable[Iterable[Any]]) -> Any:
    return _each(self.app, task, it)


def _each(app: Celeriac, mapping: Mapping[str, Any], it: Iterable[Iterable[Any]]) -> Any:
    """The results of a task for all items, one after the other; for a coroutine task, a coroutine that gives them."""
    made = signature(mapping, app=app)
    task = made.type
    if inspect.iscoroutinefunction(task.run):
        return _each_awaited(made, it)
    return [_call(made, items) for items in it]


def _call(made: Any, items: Iterable[Any]) -> Any:
    """Call a signature with these arguments in front, building the models that its task's annotations name."""
    models = made.type.models()
    if models is None:
        return made(*items)
    whole = made.clone(tuple(items))
    args, kwargs = models.made(whole.args, whole.kwargs)
    return made.type(*args, **kwargs)


async def _each_awaited(made: Any, it: Iterable[Iterable[Any]]) -> list[Any]:
    return [await _call(made, items) for items in it]


def _chunks(self: Any, task: Mapping[str, Any], it: Iterable[Any], n: int) -> Any:
    return chunks.apply_chunks(task, it, n, self.app)


def _group(self: Any, tasks: Sequence[Any], result: Any, group_id: str, partial_args: Sequence[Any], **_: Any) -> Any:
    """Of clients that speak the first protocol: the members have their ids, and so has their result."""
    with self.app.batch():
        for task in tasks:
            signature(task, app=self.app).apply_async(partial_args, group_id=group_id, add_to_parent=False)
    return self.add_trail(result_from_tuple(result, self.app))


def _chord(self: Any, header: Any, body: Any, partial_args: Sequence[Any] = (), **_: Any) -> Any:
    """Of clients that speak the first protocol."""
    return chord(header, body, app=self.app).apply_async(partial_args)


def _chain(self: Any, *_args: Any, **_kwargs: Any) -> Any:
    raise NotImplementedError("a chain is no task: its first step is sent, which takes the others along")


def _backend_cleanup(self: Any) -> None:
    """What schedulers of Celery ask for once a day. Results here go by themselves when their time is over."""


_BODIES: Mapping[str, Callable[..., Any]] = {
    "accumulate": _accumulate,
    "map": _map,
    "starmap": _starmap,
    "chunks": _chunks,
    "group": _group,
    "chord": _chord,
    "chain": _chain,
    "backend_cleanup": _backend_cleanup,
}
