"""The dictionary that a signature is, and its conversion to the immutable node that is sent."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, ClassVar, Protocol, cast

from celeriac._client.options import TaskOptions
from celeriac._core.model.canvas import E_NESTED, Leaf, Node, add_error_link, add_link, as_signatures
from celeriac._core.model.errors import DecodeError, EncodeError
from celeriac._core.model.tolerance import follows_celery
from celeriac._core.wire.signatures import KEYS, NOT_OPTIONS, mapping_of, node_of

CALLBACK_OPTIONS = ("link", "link_error")
_KEY_COUNT = len(KEYS)


class SignatureDict(dict[str, Any]):
    """A dictionary with the six keys of a signature, and attributes for them."""

    __slots__ = ()

    kind: ClassVar[str] = ""
    """The ``subtask_type`` that the class was registered under, or an empty string."""

    @property
    def node(self) -> Node:
        """An immutable value of what the signature holds now. It is built at each read."""
        fields = {**self}  # a plain dictionary is faster to read
        if len(fields) != _KEY_COUNT and not follows_celery():
            raise TypeError(f"a signature has the keys {', '.join(KEYS)}, not {[*fields]}; give options to set()")
        options = fields["options"]
        try:
            if not options:
                return self._build_node(fields, {})
            node = self._build_node(fields, {name: value for name, value in options.items() if name not in NOT_OPTIONS})
            for callback in as_signatures(options.get("link")):
                node = add_link(node, as_node(callback))
            for errback in as_signatures(options.get("link_error")):
                node = self._with_errback(node, as_node(errback))
        except RecursionError:
            raise EncodeError(E_NESTED) from None
        return node

    def _build_node(self, fields: dict[str, Any], options: dict[str, Any]) -> Node:
        """Return the node for the signature's `fields`, with these options in place of those that have callbacks."""
        task = fields["task"]
        args = fields["args"]
        kwargs = fields["kwargs"]
        if task and type(task) is str and type(args) is tuple and type(kwargs) is dict and not fields["subtask_type"]:
            return Leaf(task, args, {**kwargs}, options, fields["immutable"] or False)
        return as_node({**fields, "options": options, "subtask_type": None if self.kind else fields["subtask_type"]})

    def _with_errback(self, node: Node, errback: Node) -> Node:
        return add_error_link(node, errback)

    def __json__(self) -> dict[str, Any]:
        """Return the serialized form, made of plain dictionaries and lists."""
        mapping = mapping_of(self.node)
        return {**mapping, "subtask_type": self.kind} if self.kind else mapping

    # attribute access

    @property
    def task(self) -> str:
        """The name of the task."""
        name: str = self["task"]
        return name

    name = task

    @property
    def args(self) -> tuple[Any, ...]:
        """The stored positional arguments."""
        return tuple(self["args"])

    @args.setter
    def args(self, args: Iterable[Any]) -> None:
        self["args"] = tuple(args)

    @property
    def kwargs(self) -> dict[str, Any]:
        """The stored keyword arguments. Changing this dictionary changes the signature."""
        mapping: dict[str, Any] = self["kwargs"]
        return mapping

    @kwargs.setter
    def kwargs(self, kwargs: Mapping[str, Any]) -> None:
        self["kwargs"] = kwargs

    @property
    def options(self) -> dict[str, Any]:
        """The call options, including callbacks. Changing this dictionary changes the signature."""
        mapping: dict[str, Any] = self["options"]
        return mapping

    @options.setter
    def options(self, options: Mapping[str, Any]) -> None:
        self["options"] = options

    @property
    def subtask_type(self) -> str | None:
        """The kind of signature: ``chain``, ``group``, ``chord``, ``xmap``, ``xstarmap``, or None for a single task."""
        kind: str | None = self["subtask_type"]
        return kind

    @property
    def immutable(self) -> bool:
        """Whether the signature ignores the result of the previous task."""
        return bool(self["immutable"])

    @immutable.setter
    def immutable(self, immutable: bool) -> None:
        self["immutable"] = immutable

    @property
    def id(self) -> str | None:
        """The task id, or None if the signature has neither been frozen nor given an id."""
        return self.options.get("task_id")

    @property
    def parent_id(self) -> str | None:
        """The id of the parent task, if it was set."""
        return self.options.get("parent_id")

    @property
    def root_id(self) -> str | None:
        """The id of the first task of the workflow, if it was set."""
        return self.options.get("root_id")


REPAIR_HOOKS: list[Callable[[Any, TypeError], Node]] = []
"""The function that returns a node for an invalid signature, if the ``celery`` compatibility package is imported."""


def as_node(signature: object) -> Node:
    """Return the node of a signature or of its dictionary form.

    Raises:
        TypeError: The value is not a signature.
    """
    try:
        return node_of(signature)
    except DecodeError as exc:
        error = TypeError(f"not a signature: {exc}; create one with task.s()")
    if not REPAIR_HOOKS:
        raise error
    return REPAIR_HOOKS[0](signature, error)


class _MakesSignatures(Protocol):
    """A task, as `signature_if_task` uses it."""

    def s(self) -> SignatureDict:
        """Create a signature without arguments."""
        ...


def signature_if_task(part: Any) -> Any:
    """Return ``part.s()`` for a task, or a proxy of one, and anything else unchanged."""
    if isinstance(part, dict) or not isinstance(part, TaskOptions):
        return part
    return cast("_MakesSignatures", part).s()
