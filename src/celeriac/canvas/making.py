"""Making signatures of names, tasks and mappings."""

# pyright: reportImportCycles=false

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from inspect import Parameter
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar, cast, overload

from celeriac.calling import make_follow_ups
from celeriac.canvas.binding import make_binder
from celeriac.canvas.signature import Signature
from celeriac.model.canvas import Leaf
from celeriac.model.introspection import signature_of
from celeriac.model.joining import Header, Part, Whole
from celeriac.model.message import Message
from celeriac.model.plans import PlanBuilder, Plans

if TYPE_CHECKING:
    from celeriac.app import Celeriac
    from celeriac.canvas.mapped import chunks, xmap, xstarmap
    from celeriac.task import Task

P = ParamSpec("P")
R = TypeVar("R")


def signature(varies: Any, *args: Any, **kwargs: Any) -> Signature[Any]:
    """A signature of a task or its name, as ``signature(task, args, kwargs, options)``; or of a mapping that stands for
    one, of whatever kind. A signature is cloned.

    Raises TypeError for what is no signature.
    """
    app: Celeriac | None = kwargs.pop("app", None)
    if isinstance(varies, Signature):
        return Signature.of(varies.clone(*args, **kwargs).node, app if app is not None else varies._app)  # noqa: SLF001
    if isinstance(varies, Mapping):
        made: Signature[Any] = Signature.from_dict(varies, app)
        return made.clone(*args, **kwargs) if args or kwargs else made
    made = Signature(varies, *args, **kwargs)
    return made if app is None else Signature.of(made.node, app)


subtask = signature
"""The same under its older name."""


@overload
def maybe_signature(d: None, app: Celeriac | None = None, clone: bool = False) -> None: ...
@overload
def maybe_signature(d: Mapping[str, Any], app: Celeriac | None = None, clone: bool = False) -> Signature[Any]: ...
def maybe_signature(
    d: Mapping[str, Any] | None, app: Celeriac | None = None, clone: bool = False
) -> Signature[Any] | None:
    """A signature of a mapping that may be one already; with `clone` always a new one. None stays None."""
    if d is None:
        return None
    if isinstance(d, Signature) and not clone:
        return d
    return signature(d, app=app)


class SignsByName:
    """What an app offers of workflows."""

    def signature(self: Any, *args: Any, **kwargs: Any) -> Signature[Any]:
        """A signature that this app sends; arguments as for `celeriac.signature`."""
        return signature(*args, **{"app": self, **kwargs})

    subtask = signature


class Signs(Generic[P, R]):
    """What a task offers of workflows."""

    def s(self, *args: Any, **kwargs: Any) -> Signature[R]:
        """A signature: a call of this task that is not sent yet. In a chain, or as a callback, it gets the earlier
        result in front of these arguments."""
        task = cast("Task[Any, R]", self)
        return Signature.holding(Leaf(task.name, args, kwargs), task.app)

    def si(self, *args: P.args, **kwargs: P.kwargs) -> Signature[R]:
        """An immutable signature: it ignores earlier results, and arguments given later."""
        task = cast("Task[Any, R]", self)
        return Signature.holding(Leaf(task.name, args, kwargs, immutable=True), task.app)

    def signature(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        options: Mapping[str, Any] | None = None,
        **more: Any,
    ) -> Signature[R]:
        """A signature with options, such as ``add.signature((2, 2), countdown=10)``; `immutable` may be among them."""
        return Signature(cast("Task[Any, R]", self), args, kwargs, options, **more)

    subtask = signature

    def map(self, it: Iterable[Any]) -> xmap[R]:
        """A signature of one message that runs this task with each item, one after the other."""
        from celeriac.canvas.mapped import xmap

        return xmap(cast("Task[..., R]", self), it)

    def starmap(self, it: Iterable[Iterable[Any]]) -> xstarmap[R]:
        """`map` with several arguments in each item."""
        from celeriac.canvas.mapped import xstarmap

        return xstarmap(cast("Task[..., R]", self), it)

    def chunks(self, it: Iterable[Iterable[Any]], n: int) -> chunks[R]:
        """A group of such messages with `n` items each."""
        from celeriac.canvas.mapped import chunks

        return chunks(cast("Task[..., R]", self), it, n)

    # in a run

    def replace(self, sig: Mapping[str, Any]) -> Any:
        """End this run, and let `sig` take the place of the task: its id, what follows it, its part of a chord. Whoever
        waits for the task gets the result of `sig`; of one that ends in a group, the list of results.

        Always write ``return self.replace(...)``: it raises Replaced, an `Ignore`, and nothing behind it runs. Called in a
        plain function call, it runs `sig` in place and returns its result. Raises ValueError for an empty workflow,
        and as `apply_async` for what cannot be sent.
        """
        return self.on_replace(sig)

    def on_replace(self, sig: Mapping[str, Any]) -> Any:
        """What `replace` does. A class may override it to see or change `sig`, and returns ``super().on_replace(sig)``."""
        from celeriac.canvas.replacing import replace_task

        return replace_task(cast("Task[Any, Any]", self), sig)

    def add_to_chord(self, sig: Mapping[str, Any], lazy: bool = False) -> Any:
        """Send `sig` as one more part of the chord in whose header this task runs; its result. With `lazy` it is returned,
        to be sent with ``.delay()``: the body waits for it in any case. Raises ValueError outside of a header."""
        from celeriac.canvas.replacing import add_to_chord

        return add_to_chord(cast("Task[Any, Any]", self), sig, lazy)

    # what a worker asks for

    def takes_errors(self: Any, errback: Leaf) -> bool:
        """Return True if this error callback is called in place, with request, exception and traceback before its stored
        arguments. Otherwise it is sent as a task, with the id of the failed task before them."""
        return _takes_errors(self.run, errback)

    def can_join(self: Any) -> bool:
        """True if the app's result store counts the parts of chords."""
        return bool(self.app.watcher.can_join())

    def expect(self: Any, headers: Sequence[Header]) -> None:
        """Note how many parts each of these chords has, before they are sent."""
        self.app.watcher.expect(headers)

    def join(self: Any, part: Part) -> Whole | None:
        """Count a part of a chord; all of them for who has told the last one."""
        whole: Whole | None = self.app.watcher.join(part)
        return whole

    def plans(self: Any) -> Plans:
        """What follows tasks, where it is kept in the app's result store."""
        plans: Plans = self.app.watcher.plans
        return plans

    def binder(self: Any, new_id: Callable[[], str]) -> PlanBuilder | None:
        """What makes plans of what follows; None if all of it travels in messages."""
        return make_binder(self.app, new_id)

    def follow_ups(
        self: Any, name: str, args: Sequence[Any], kwargs: Mapping[str, Any], options: dict[str, Any]
    ) -> Sequence[Message]:
        """The messages of a call that follows from the present run. Raises as sending it would."""
        return make_follow_ups(self.app, name, args, kwargs, options)


_SEVERAL_KINDS = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)


def _takes_errors(function: Any, errback: Leaf) -> bool:
    """Return True for a plain function of several positional parameters, unless only the call with a task id fits it."""
    if hasattr(function, "__func__"):
        return False
    try:
        declared = signature_of(function)
    except (TypeError, ValueError):  # built-in or compiled: nothing is known of it
        return False
    kinds = [parameter.kind for parameter in declared.parameters.values()]
    if Parameter.VAR_POSITIONAL not in kinds and sum(kind in _SEVERAL_KINDS for kind in kinds) <= 1:
        return False
    return errback.immutable or _accepts(declared, 3, errback) or not _accepts(declared, 1, errback)


def _accepts(declared: inspect.Signature, leading: int, errback: Leaf) -> bool:
    """Return True if the function can be called with `leading` arguments before the stored ones."""
    try:
        declared.bind(*[None] * leading, *errback.args, **errback.kwargs)
    except TypeError:
        return False
    return True
