"""Creation of signatures from task names, tasks and dictionaries, and the workflow methods of apps and tasks."""

# pyright: reportImportCycles=false

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from inspect import Parameter
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar, cast, overload

from celeriac.canvas.signature import Signature
from celeriac.canvas.workflow_form import make_binder
from celeriac.client.calls import make_follow_ups
from celeriac.model.canvas import Leaf
from celeriac.model.chords import Header, Part, Whole
from celeriac.model.introspection import signature_of
from celeriac.model.message import Message
from celeriac.model.plans import PlanBuilder, Plans

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac
    from celeriac.app.task import Task
    from celeriac.canvas.maps import chunks, xmap, xstarmap

P = ParamSpec("P")
R = TypeVar("R")


def signature(varies: Any, *args: Any, **kwargs: Any) -> Signature[Any]:
    """Create a signature: ``signature(task, args, kwargs, options)``.

    Args:
        varies: A task, a task name, a signature (which is cloned), or the dictionary form of any kind of signature.
        *args: Passed on to `Signature`, or to `Signature.clone` if `varies` is a signature or a dictionary.
        **kwargs: Passed on in the same way, except `app`, the app that sends the signature.

    Returns:
        A new signature of the matching class, such as `chain` for the dictionary form of a chain.

    Raises:
        TypeError: `varies` does not describe a signature.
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
"""The older name of `signature`."""


@overload
def maybe_signature(d: None, app: Celeriac | None = None, clone: bool = False) -> None: ...
@overload
def maybe_signature(d: Mapping[str, Any], app: Celeriac | None = None, clone: bool = False) -> Signature[Any]: ...
def maybe_signature(
    d: Mapping[str, Any] | None, app: Celeriac | None = None, clone: bool = False
) -> Signature[Any] | None:
    """Convert a dictionary to a signature, unless it already is one.

    Args:
        d: A signature, its dictionary form, or None.
        app: The app that a newly created signature is bound to.
        clone: Return a new signature even if `d` is one.

    Returns:
        The signature, or None if `d` is None.
    """
    if d is None:
        return None
    if isinstance(d, Signature) and not clone:
        return d
    return signature(d, app=app)


class SignsByName:
    """The workflow methods of an app."""

    def signature(self: Any, *args: Any, **kwargs: Any) -> Signature[Any]:
        """Create a signature that is bound to this app. The arguments are those of `celeriac.signature`."""
        return signature(*args, **{"app": self, **kwargs})

    subtask = signature


class Signs(Generic[P, R]):
    """The workflow methods of a task."""

    def s(self, *args: Any, **kwargs: Any) -> Signature[R]:
        """Create a signature: a call of this task that has not been sent yet.

        In a chain or as a callback, the signature receives the previous result before these arguments.
        """
        task = cast("Task[Any, R]", self)
        return Signature.wrap_node(Leaf(task.name, args, kwargs), task.app)

    def si(self, *args: P.args, **kwargs: P.kwargs) -> Signature[R]:
        """Create an immutable signature, which ignores the previous result and any arguments given later."""
        task = cast("Task[Any, R]", self)
        return Signature.wrap_node(Leaf(task.name, args, kwargs, immutable=True), task.app)

    def signature(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        options: Mapping[str, Any] | None = None,
        **more: Any,
    ) -> Signature[R]:
        """Create a signature with call options, such as ``add.signature((2, 2), countdown=10)``.

        Args:
            args: Positional arguments for the task.
            kwargs: Keyword arguments for the task.
            options: Call options, as for `apply_async`.
            **more: More call options, or ``immutable=True``.

        Returns:
            The new signature.
        """
        return Signature(cast("Task[Any, R]", self), args, kwargs, options, **more)

    subtask = signature

    def map(self, it: Iterable[Any]) -> xmap[R]:
        """Create a signature that calls this task with each item of `it` in turn, in a single message."""
        from celeriac.canvas.maps import xmap

        return xmap(cast("Task[..., R]", self), it)

    def starmap(self, it: Iterable[Iterable[Any]]) -> xstarmap[R]:
        """Create a signature like `map`, but unpack each item into positional arguments."""
        from celeriac.canvas.maps import xstarmap

        return xstarmap(cast("Task[..., R]", self), it)

    def chunks(self, it: Iterable[Iterable[Any]], n: int) -> chunks[R]:
        """Create a group of `starmap` signatures, each with up to `n` items of `it`."""
        from celeriac.canvas.maps import chunks

        return chunks(cast("Task[..., R]", self), it, n)

    # while the task runs

    def replace(self, sig: Mapping[str, Any]) -> Any:
        """End the current task and run `sig` in its place.

        The replacement inherits the task's id, the steps that follow it and its position in a chord. Callers that wait
        for the task get the result of `sig`, which is a list if `sig` ends in a group.

        Always write ``return self.replace(...)``. Code after the call does not run. If `sig` cannot be sent, this
        raises the same errors as `apply_async`.

        Args:
            sig: The signature or workflow that replaces the task.

        Returns:
            The result of running `sig` in this process, if the task was called as a plain function. Otherwise the
                method does not return.

        Raises:
            Replaced: Ends the task. It is a subclass of `Ignore`; do not catch it.
            ValueError: `sig` is an empty workflow.
            ImproperlyConfigured: `sig` already belongs to a chord.
        """
        return self.on_replace(sig)

    def on_replace(self, sig: Mapping[str, Any]) -> Any:
        """Perform the replacement for `replace`.

        Override this method to inspect or change `sig`, and return ``super().on_replace(sig)``.
        """
        from celeriac.canvas.replace import replace_task

        return replace_task(cast("Task[Any, Any]", self), sig)

    def add_to_chord(self, sig: Mapping[str, Any], lazy: bool = False) -> Any:
        """Add a task to the header of the chord that the current task belongs to.

        Args:
            sig: The signature to add.
            lazy: Return the signature instead of sending it. Send it later with ``.delay()``, because the chord's body
                waits for it in any case.

        Returns:
            The result of the added task, or its signature if `lazy` is true.

        Raises:
            ValueError: The current task is not in the header of a chord.
        """
        from celeriac.canvas.replace import add_to_chord

        return add_to_chord(cast("Task[Any, Any]", self), sig, lazy)

    # called by the worker

    def takes_errors(self: Any, errback: Leaf) -> bool:
        """Return True if this task, as an error callback, is called directly instead of being sent.

        A direct call passes the request, the exception and the traceback before the stored arguments. A callback that
        is sent as a task receives the id of the failed task instead.
        """
        return _takes_errors(self.run, errback)

    def can_join(self: Any) -> bool:
        """Return True if the app's result backend supports chords."""
        return bool(self.app.watcher.can_join())

    def expect(self: Any, headers: Sequence[Header]) -> None:
        """Record the header size of each chord, before its tasks are sent."""
        self.app.watcher.expect(headers)

    def join(self: Any, part: Part) -> Whole | None:
        """Record one finished header task. Return all header results if it completed the chord, else None."""
        whole: Whole | None = self.app.watcher.join(part)
        return whole

    def plans(self: Any) -> Plans:
        """Return the store of workflow plans in the app's result backend."""
        plans: Plans = self.app.watcher.plans
        return plans

    def binder(self: Any, new_id: Callable[[], str]) -> PlanBuilder | None:
        """Return the builder of stored workflow plans, or None if workflows are embedded in messages."""
        return make_binder(self.app, new_id)

    def follow_ups(
        self: Any, name: str, args: Sequence[Any], kwargs: Mapping[str, Any], options: dict[str, Any]
    ) -> Sequence[Message]:
        """Build the messages for a call that follows from the current task. Raises the same errors as sending it."""
        return make_follow_ups(self.app, name, args, kwargs, options)


_POSITIONAL_KINDS = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)


def _takes_errors(function: Any, errback: Leaf) -> bool:
    """Return True for a plain function of several positional parameters, unless only the call with a task id fits it."""
    if hasattr(function, "__func__"):
        return False
    try:
        declared = signature_of(function)
    except (TypeError, ValueError):  # a built-in or compiled function that cannot be inspected
        return False
    kinds = [parameter.kind for parameter in declared.parameters.values()]
    if Parameter.VAR_POSITIONAL not in kinds and sum(kind in _POSITIONAL_KINDS for kind in kinds) <= 1:
        return False
    return errback.immutable or _accepts(declared, 3, errback) or not _accepts(declared, 1, errback)


def _accepts(declared: inspect.Signature, leading: int, errback: Leaf) -> bool:
    """Return True if the function can be called with `leading` arguments before the stored ones."""
    try:
        declared.bind(*[None] * leading, *errback.args, **errback.kwargs)
    except TypeError:
        return False
    return True
