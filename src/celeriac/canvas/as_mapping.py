"""What a signature is beside a call: a dictionary of six keys, as it travels."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, ClassVar, NoReturn, TypeVar, cast

from celeriac.canvas.told import Told
from celeriac.model.canvas import Node, parts_of, with_part
from celeriac.model.errors import DecodeError
from celeriac.task_base import BoundTask
from celeriac.wire.signatures import KEYS, mapping_of, node_of

M = TypeVar("M", bound="NodeMapping")


class _Unread:
    """Lies where encoders written in C look that pass over the methods of a dictionary: they refuse it, instead of writing
    an empty signature. `__json__` has what they need."""

    __slots__ = ()


_UNREAD = _Unread()


class NodeMapping(dict[str, Any]):
    """A dictionary that shows a node in its form on the wire, and changes with it.

    Its keys are always the same six, their values can be set: ``sig["args"] = (1, 2)``, ``sig.options["queue"] = "slow"``.
    """

    __slots__ = ("at", "held", "node", "whole")

    node: Node
    """What it says, as a frozen value."""
    held: tuple[NodeMapping, ...]
    """Those of its parts that somebody holds: they change with it, and it with them."""
    whole: NodeMapping | None
    """What it was taken out of by name, as its part number `at`."""
    at: int
    kind: ClassVar[str] = ""
    """The ``subtask_type`` of a class that was registered for one."""

    def __new__(cls: type[M], *_args: Any, **_kwargs: Any) -> M:  # noqa: PYI019 - typing has Self from 3.11 only
        """One that says nothing yet."""
        made = dict.__new__(cls)
        dict.__setitem__(made, "task", _UNREAD)
        made.held = ()
        made.whole = None
        return made

    # changing it

    def become(self, node: Node) -> None:
        """Say this from now on; what it is a part of says it, too."""
        self.show(node)
        part, whole = self, self.whole
        while whole is not None:
            whole.node = with_part(whole.node, part.at, part.node)
            part, whole = whole, whole.whole

    def show(self, node: Node) -> None:
        """Say this from now on, and let the parts that are held do so."""
        self.node = node
        if self.held:
            nodes = parts_of(node)
            if len(nodes) == len(self.held):
                for part, shown in zip(self.held, nodes, strict=True):
                    part.show(shown)
            else:  # of another shape: those that are held are on their own
                for part in self.held:
                    part.whole = None
                self.held = ()

    def __setitem__(self, key: str, value: Any) -> None:
        if key not in KEYS:
            raise KeyError(f"{key!r} is none of the keys of a signature: {', '.join(KEYS)}")
        self.become(as_node({**mapping_of(self.node), key: value}))

    def update(self, *others: Any, **values: Any) -> None:
        """Set several keys."""
        for key, value in dict(*others, **values).items():
            self[key] = value

    def setdefault(self, key: str, default: Any = None, /) -> Any:
        """What is there: no key is ever missing."""
        return self[key]

    def _refuse(self, *_args: Any) -> NoReturn:
        raise TypeError(f"a signature always has its keys {', '.join(KEYS)}; set one to None to empty it")

    __delitem__ = pop = popitem = clear = _refuse

    # reading it

    def __json__(self) -> dict[str, Any]:
        """The mapping of plain dictionaries and lists that stands for it on the wire."""
        told = mapping_of(self.node)
        return {**told, "subtask_type": self.kind} if self.kind else told

    def __getitem__(self, key: str) -> Any:
        value = self.__json__()[key]
        if key in ("options", "kwargs"):
            return Told(value, lambda changed: self.__setitem__(key, changed))
        return value

    def get(self, key: str, default: Any = None, /) -> Any:
        """The value, or `default`."""
        return self[key] if key in KEYS else default

    def copy(self) -> dict[str, Any]:
        """A plain dictionary."""
        return self.__json__()

    def __contains__(self, key: object) -> bool:
        return key in KEYS

    def __iter__(self) -> Iterator[str]:
        return iter(KEYS)

    def __reversed__(self) -> Iterator[str]:
        return reversed(KEYS)

    def __len__(self) -> int:
        return len(KEYS)

    def keys(self) -> Any:
        """The six names."""
        return dict.fromkeys(KEYS).keys()

    def items(self) -> Any:
        """Names and values."""
        return self.__json__().items()

    def values(self) -> Any:
        """The six values."""
        return self.__json__().values()

    # what it says, by name

    @property
    def task(self) -> str:
        """The task's name."""
        return str(self["task"])

    name = task

    @property
    def args(self) -> tuple[Any, ...]:
        """The arguments that are there already."""
        return tuple(self["args"])

    @args.setter
    def args(self, args: Iterable[Any]) -> None:
        self["args"] = tuple(args)

    @property
    def kwargs(self) -> dict[str, Any]:
        """The keyword arguments that are there already."""
        told: dict[str, Any] = self["kwargs"]
        return told

    @kwargs.setter
    def kwargs(self, kwargs: Mapping[str, Any]) -> None:
        self["kwargs"] = kwargs

    @property
    def options(self) -> dict[str, Any]:
        """Call options, callbacks among them."""
        told: dict[str, Any] = self["options"]
        return told

    @options.setter
    def options(self, options: Mapping[str, Any]) -> None:
        self["options"] = options

    @property
    def subtask_type(self) -> str | None:
        """None for a task, ``chain``, ``group``, ``chord``, ``xmap`` or ``xstarmap``."""
        kind: str | None = self["subtask_type"]
        return kind

    @property
    def immutable(self) -> bool:
        """True if it ignores an earlier result."""
        return self.node.immutable

    @immutable.setter
    def immutable(self, immutable: bool) -> None:
        self["immutable"] = immutable

    @property
    def id(self) -> str | None:
        """The id it will have, if it has been frozen or was given one."""
        return self.node.options.get("task_id")

    @property
    def parent_id(self) -> str | None:
        """The id of the task it will be sent from, if that was set."""
        return self.node.options.get("parent_id")

    @property
    def root_id(self) -> str | None:
        """The id of the first task of its workflow, if that was set."""
        return self.node.options.get("root_id")


def as_node(signature: Any) -> Node:
    """What a signature, or the mapping of one, says. Raises TypeError for something else."""
    try:
        return node_of(signature)
    except DecodeError as exc:
        raise TypeError(f"no signature: {exc}; make one with task.s()") from None


def signature_if_task(part: Any) -> Any:
    """Return ``part.s()`` for a task, or a proxy of one, and anything else unchanged."""
    if isinstance(part, dict) or not isinstance(part, BoundTask):
        return part
    return cast("Any", part).s()
