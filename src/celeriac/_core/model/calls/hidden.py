"""Hiding of arguments with secret names, and of all the data of an encrypted task.

A name is secret if `task_hidden_arguments` has it, or if it is one of the built-in names, such as ``password``. The
built-in names are a guess, which ``page_token`` fits too. They therefore mask only what people read, and never a value
that a program gets and may send again (`hidden_from_programs`). That includes the headers `argsrepr` and `kwargsrepr`,
which some result backends store as the arguments. Whatever shows those texts has to mask them, with `masked_reprs`.

A task whose policy hides something leaves the short path of plain jobs. Without the setting, only a task that declares
a parameter with a built-in name has such a policy. The texts of all other calls are masked by `SECRETS`.

Any task may get a signature as an argument, as in ``later.delay(log_in.s("ann", "s3cret"))``. `SecretSignatures` finds
those calls, whose texts need `masked_reprs` although their own task hides nothing.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from celeriac._core.model.message import Head

MASK = "********"
ENCRYPTED_TEXT = "<encrypted>"
"""Shown instead of an encrypted task's data. `hides_all` recognizes it as the `argsrepr` of a call."""
_BUILT_IN_NAMES = (
    r".*(?:passw(?:or)?d.*|passphrase|secrets?|token|credentials?|authorization"
    r"|(?:api|access|private|secret)[_-]?keys?)"
)
"""Matches ``new_password2``, ``X-Api-Key`` and ``access_token``, but not ``max_tokens`` or ``cache_key``."""
_DEPTH_MAX = 32
_TOKEN = re.compile(r"""('(?:[^'\\]|\\.)*'?|"(?:[^"\\]|\\.)*"?)(: )?|(\w+)(=)?|[][(){},]""")
"""One token of a `repr`: a string, with its colon if it is a key; a word, with its ``=`` if it is a keyword; a bracket;
or a comma. A string may lack its closing quote, because the text may be cut off."""
_SIGNATURE = re.compile(r"""'task': '([^']+)', 'args': (?=[(\[])|(?<![\w.])([\w.]+)(?=\()""")
"""What precedes the arguments of a signature, as a dictionary or as in ``shop.pay(7)``. A group has the task's name."""
_MAP_METHOD = re.compile(r"\.(?:star)?map$")
"""What follows the task's name in the `repr` of a map, as in ``shop.pay.starmap([(7, 'eur')])``."""

_Described = TypeVar("_Described", bound=Struct)


class HiddenArguments(Struct, frozen=True):
    """The arguments of one task that are not shown."""

    pattern: str
    """A regular expression for the names of parameters and keys."""
    positions: tuple[int, ...] = ()
    rest_from: int | None = None
    """The position from which all positional arguments are hidden, or None.

    It is the position of a hidden ``*args``. It is 0 if a decorator may add or remove arguments, because any of them
    could then reach a hidden parameter.
    """
    is_all: bool = False
    """Whether the task is encrypted. Its results and the texts of its exceptions are then hidden too."""
    has_parameter: bool = False
    """Whether the task declares a parameter with a hidden name."""
    configured: HiddenArguments | None = None
    """The part of this that `task_hidden_arguments` asks for, without the built-in names."""

    @classmethod
    def of(cls, names: Iterable[str]) -> HiddenArguments:
        """Return what to hide of any task: these names, in which ``*`` stands for any text, and the built-in ones.

        `ArgumentNames.with_positions` adds the positional arguments of one task.
        """
        pattern = "|".join(".*".join(map(re.escape, name.split("*"))) for name in names)
        return cls(f"{pattern}|{_BUILT_IN_NAMES}", configured=cls(pattern)) if pattern else SECRETS

    def has_name(self, name: object) -> bool:
        """Return whether a parameter or a key is hidden. Case is ignored."""
        return isinstance(name, str) and _matches(self.pattern, name)

    def in_values(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], depth: int = _DEPTH_MAX
    ) -> tuple[Sequence[Any], Mapping[str, Any]]:
        """Return copies of a call's arguments with `MASK` for what is hidden, and for containers beyond `depth`."""
        if self.is_all:
            return (ENCRYPTED_TEXT,), {}
        shown = [MASK if self._has_position(index) else self._in_value(arg, depth) for index, arg in enumerate(args)]
        return shown if isinstance(args, list) else tuple(shown), self._in_value(kwargs, depth + 1)

    def in_value(self, value: Any) -> Any:
        """Return a copy of any value with `MASK` for what its hidden keys hold."""
        return self._in_value(value, _DEPTH_MAX)

    def in_reprs(self, args: str, kwargs: str) -> tuple[str, str]:
        """Return the `repr` of a call's arguments with `MASK` for what is hidden. They may be cut off, or already masked."""
        if self.is_all:
            return ENCRYPTED_TEXT, ""
        if self is SECRETS and not may_name_secret(args, kwargs):
            return args, kwargs

        masked_args = self._in_text(args, has_positions=args.startswith(("(", "[")))
        return masked_args, self._in_text(kwargs, has_positions=False)

    def in_fields(self, described: _Described) -> _Described:
        """Return a copy of a struct that has `argsrepr` and `kwargsrepr`, with these masked."""
        args, kwargs = self.in_reprs(getattr(described, "argsrepr"), getattr(described, "kwargsrepr"))  # noqa: B009
        return replace(described, argsrepr=args, kwargsrepr=kwargs)

    def _has_position(self, index: int) -> bool:
        return index in self.positions or (self.rest_from is not None and index >= self.rest_from)

    def _in_value(self, value: Any, depth: int) -> Any:
        if not isinstance(value, Mapping) and type(value) not in (list, tuple):
            return value
        if depth <= 0:
            return MASK
        if isinstance(value, Mapping):
            return {key: MASK if self.has_name(key) else self._in_value(item, depth - 1) for key, item in value.items()}
        return type(value)(self._in_value(item, depth - 1) for item in value)

    def _in_text(self, text: str, has_positions: bool) -> str:
        """Mask a `repr`, so that ``{'password': 'secret', 'n': 1}`` becomes ``{'password': '********', 'n': 1}``.

        A hidden value starts after a hidden key or keyword or, with `has_positions`, at a hidden position of the
        outermost brackets. It ends at the next comma or closing bracket of the same depth.
        """
        parts: list[str] = []
        copied = 0  # where the text begins that is not yet in `parts`
        depth = 0
        index = 0  # the position of the current argument
        hidden_depth = None  # the depth of the value that is being skipped

        for token in _TOKEN.finditer(text):
            mark = token[0]
            (string, colon, word, equals) = token.groups()
            is_closing = mark in {")", "]", "}"}

            if hidden_depth == depth and (is_closing or mark == ","):
                hidden_depth = None
                copied = token.start()
            depth += (mark in {"(", "[", "{"}) - is_closing
            if hidden_depth is not None:
                continue

            if depth <= 0:  # the text may go on after the arguments
                has_positions = False

            if has_positions and depth == 1 and (mark == "," or token.start() == 0):
                # An argument begins after this token, unless only the end follows, as in ``()`` or ``(1,)``.
                index += mark == ","
                hides = self._has_position(index) and not text.startswith((")", "]", "...)"), token.end())
            else:
                # The name is a key without its quotes, as in ``'password': ``, or a keyword, as in ``password=``.
                hides = self.has_name(string[1:-1] if colon else equals and word)

            if hides:
                parts += text[copied : token.end()], " " * (mark == ","), repr(MASK)
                hidden_depth = depth

        # A text that was cut off inside a hidden value ends with the mask.
        return "".join(parts) + (text[copied:] if hidden_depth is None else "")


ALL_HIDDEN = HiddenArguments(".*", is_all=True)
SECRETS = HiddenArguments(_BUILT_IN_NAMES)
"""What is hidden of every task without any setting."""
ITEM_TASKS = frozenset({"celery.map", "celery.starmap", "celery.chunks"})
"""The tasks whose keyword arguments hold the calls of another, as in ``{'task': shop.pay(), 'it': [(7, 'eur')]}``."""


HiddenOf = Callable[[str], HiddenArguments | None]
"""Returns what to hide of the task with a name. None stands for `SECRETS`."""


def masked_reprs(hidden_of: HiddenOf, task: str, args: str, kwargs: str) -> tuple[str, str]:
    """Return the `repr` of a call's arguments without what is hidden, also of its signatures and the items of a map."""
    args, kwargs = (hidden_of(task) or SECRETS).in_reprs(args, kwargs)
    if task in ITEM_TASKS:
        kwargs = _in_items(hidden_of, kwargs, is_starred=task != "celery.map")
    return in_signatures(hidden_of, args), in_signatures(hidden_of, kwargs)


def masked_head(hidden_of: HiddenOf, head: Head) -> Head:
    """Return a copy of a head with its `masked_reprs`."""
    args, kwargs = masked_reprs(hidden_of, head.task, head.argsrepr, head.kwargsrepr)
    return replace(head, argsrepr=args, kwargsrepr=kwargs)


def in_signatures(hidden_of: HiddenOf, text: str) -> str:
    """Mask the positional arguments of each signature in a `repr` whose task has a hidden parameter.

    All of them are masked, because arguments that are given later come first, and shift the others.
    """
    # From the last to the first, so that a change does not move those that are left.
    for found in reversed([*_SIGNATURE.finditer(text)]):
        hidden = hidden_of(found[1] or _MAP_METHOD.sub("", found[2]))
        if found[1] in ITEM_TASKS and (start := text.find("'kwargs': ", found.end())) >= 0:
            text = text[:start] + _in_items(hidden_of, text[start:], is_starred=found[1] != "celery.map")
        elif hidden is not None and _hides_positional(hidden):
            rest, _ = replace(hidden, rest_from=0).in_reprs(text[found.end() :], "")
            text = text[: found.end()] + rest
    return text


def in_signature_values(hidden_of: HiddenOf, value: Any, depth: int = _DEPTH_MAX) -> Any:
    """Like `in_signatures`, for a value instead of its `repr`. Return a copy, with `MASK` for containers beyond `depth`."""
    if not isinstance(value, Mapping) and type(value) not in (list, tuple):
        return value
    if depth <= 0:
        return MASK
    if not isinstance(value, Mapping):
        return type(value)(in_signature_values(hidden_of, item, depth - 1) for item in value)

    shown = {key: in_signature_values(hidden_of, item, depth - 1) for key, item in value.items()}

    # A signature is ``{"task": "shop.pay", "args": [7]}``, and a map has ``{"task": SIGNATURE, "it": [7, 8]}``.
    task = value.get("task")
    name, key = (task.get("task"), "it") if isinstance(task, Mapping) else (task, "args")
    if isinstance(name, str) and isinstance(shown.get(key), (list, tuple)) and _hides_positional(hidden_of(name)):
        shown[key] = [MASK] * len(shown[key])
    return shown


def _hides_positional(hidden: HiddenArguments | None) -> bool:
    return hidden is not None and (bool(hidden.positions) or hidden.rest_from is not None)


class SecretSignatures:
    """Finds the signatures of those tasks of a worker that take a secret by position. It is false if there are none.

    Args:
        hidden: What to hide of each task, by its name.
    """

    def __init__(self, hidden: Mapping[str, HiddenArguments | None]) -> None:
        self.hidden_of: HiddenOf = hidden.get
        names = [re.escape(name) for name, each in hidden.items() if _hides_positional(each)]
        self._names = re.compile("|".join(names)) if names else None

    def __bool__(self) -> bool:
        return self._names is not None

    def may_be_in(self, args: str, kwargs: str) -> bool:
        """Return False if the `repr` of a call's arguments has no such signature."""
        return self._names is not None and self._names.search(args + kwargs) is not None

    def may_show_secret(self, args: str, kwargs: str) -> bool:
        """Like `may_name_secret`, and also return True if the `repr` may have such a signature."""
        return may_name_secret(args, kwargs) or self.may_be_in(args, kwargs)


def _in_items(hidden_of: HiddenOf, kwargs: str, *, is_starred: bool) -> str:
    """Mask the items of a map. Each is the first argument of the mapped task or, if `is_starred`, a list of them."""
    found = _SIGNATURE.search(kwargs)
    hidden = found and hidden_of(found[1] or found[2])
    if not hidden or not hidden.has_parameter:
        return kwargs

    for start, end in reversed(_item_spans(kwargs)):
        item = kwargs[start:end].strip()
        if item in {"", "..."}:
            continue

        if is_starred and item.startswith(("(", "[")):
            masked, _ = hidden.in_reprs(item, "")
        elif is_starred or 0 in hidden.positions or hidden.rest_from == 0:
            masked = repr(MASK)
        else:
            continue
        kwargs = kwargs[:start] + kwargs[start:end].replace(item, masked) + kwargs[end:]
    return kwargs


def _item_spans(kwargs: str) -> list[tuple[int, int]]:
    """Return where each item of a map begins and ends in the `repr` of its keyword arguments, which may be cut off."""
    spans: list[tuple[int, int]] = []
    depth = 0
    key = ""  # the latest key of the outermost dictionary
    start = None  # where the current item begins

    for token in _TOKEN.finditer(kwargs):
        mark = token[0]
        is_opening = mark in {"(", "[", "{"}
        is_closing = mark in {")", "]", "}"}

        if depth == 1 and token[2]:
            key = token[1]
        elif depth == 1 and is_opening and key == "'it'":
            start = token.end()
        elif depth == 2 and start is not None and (is_closing or mark == ","):
            spans.append((start, token.start()))
            start = None if is_closing else token.end()
        depth += is_opening - is_closing

    return spans if start is None else [*spans, (start, len(kwargs))]


def hidden_from_programs(hidden: HiddenArguments | None) -> HiddenArguments | None:
    """Return the part of `hidden` that the settings ask for, which also applies to the values that programs get."""
    return hidden if hidden is None or hidden.is_all else hidden.configured


def may_name_secret(args: str, kwargs: str) -> bool:
    """Return False if the `repr` of a call's arguments has no key or keyword with a built-in name.

    It is on the path of every task, and costs a small part of what `HiddenArguments.in_reprs` does.
    """
    if ":" not in args and "=" not in args:
        if kwargs == "{}":
            return False
        args = ""

    text = (args + kwargs).lower()
    if "pass" in text or "secret" in text or "credential" in text or "authorization" in text:
        return True
    if "token" in text and _TOKEN_NAME_END.search(text):
        return True
    return "key" in text and _KEY_NAME_END.search(text) is not None


_TOKEN_NAME_END = re.compile(r"""token['"=]""")
_KEY_NAME_END = re.compile(r"""(?:api|access|private)[_-]?key""")


def hides_all(call: object) -> bool:
    """Return whether a call, a head or a request is of an encrypted task."""
    # An encrypted call has this `argsrepr` and an empty `kwargsrepr`. The sender of an ordinary call may choose the
    # same `argsrepr`, but such a call has a `kwargsrepr` too.
    return getattr(call, "argsrepr", None) == ENCRYPTED_TEXT and not getattr(call, "kwargsrepr", None)


@lru_cache(maxsize=4096)
def _matches(pattern: str, name: str) -> bool:
    return re.fullmatch(pattern, name, re.IGNORECASE | re.DOTALL) is not None
