"""The built-in ``celery.*`` tasks, which every app has and which serialized workflows refer to by name."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from celeriac.canvas.chord_signature import chord
from celeriac.canvas.factories import signature
from celeriac.canvas.maps import chunks
from celeriac.client.protocols import AppLike
from celeriac.result import result_from_tuple


def add_built_in_tasks(app: Any) -> None:
    """Register the built-in tasks with an app."""
    for name, body in _BODIES.items():
        app.task(name=f"celery.{name}", bind=True, typing=False)(body)


def _accumulate(_self: Any, *args: Any, index: int | None = None) -> Any:
    """Return all positional arguments, or only the one at `index`."""
    return args if index is None else args[index]


def _map(self: Any, task: Mapping[str, Any], it: Iterable[Any]) -> Any:
    return _each(self.app, task, ((item,) for item in it))


def _starmap(self: Any, task: Mapping[str, Any], it: Iterable[Iterable[Any]]) -> Any:
    return _each(self.app, task, it)


def _each(app: AppLike, mapping: Mapping[str, Any], it: Iterable[Iterable[Any]]) -> Any:
    """Call a task with each item in turn and return the results. For an async task, return a coroutine that does so."""
    sig = signature(mapping, app=app)
    task = sig.type
    if inspect.iscoroutinefunction(task.run):
        return _each_awaited(sig, it)
    return [_call(sig, items) for items in it]


def _call(sig: Any, items: Iterable[Any]) -> Any:
    """Call a signature with `items` before its own arguments, building the models that the task's annotations name."""
    models = sig.type.models()
    if models is None:
        return sig(*items)
    merged = sig.clone(tuple(items))
    args, kwargs = models.load_arguments(merged.args, merged.kwargs)
    return sig.type(*args, **kwargs)


async def _each_awaited(sig: Any, it: Iterable[Iterable[Any]]) -> list[Any]:
    return [await _call(sig, items) for items in it]


def _chunks(self: Any, task: Mapping[str, Any], it: Iterable[Any], n: int) -> Any:
    return chunks.apply_chunks(task, it, n, self.app)


def _group(self: Any, tasks: Sequence[Any], result: Any, group_id: str, partial_args: Sequence[Any], **_: Any) -> Any:
    """Send a group for a protocol 1 client. The members and the group result already have their ids."""
    with self.app.batch():
        for task in tasks:
            signature(task, app=self.app).apply_async(partial_args, group_id=group_id, add_to_parent=False)
    return self.add_trail(result_from_tuple(result, self.app))


def _chord(self: Any, header: Any, body: Any, partial_args: Sequence[Any] = (), **_: Any) -> Any:
    """Send a chord for a protocol 1 client."""
    return chord(header, body, app=self.app).apply_async(partial_args)


def _chain(self: Any, *_args: Any, **_kwargs: Any) -> Any:
    raise NotImplementedError(
        "celery.chain cannot run as a task: send the chain's first step, which carries the others"
    )


def _backend_cleanup(self: Any) -> None:
    """Delete expired results from a store that does not do so itself. Schedulers send this task daily."""
    self.app.backend.cleanup()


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
