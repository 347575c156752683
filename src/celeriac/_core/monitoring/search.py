"""Search words, which select tasks in the same way in the queues, among the failures and in the history.

A search reads only the sender's `argsrepr` and `kwargsrepr`. It never decodes a body, and cannot find a hidden argument.
It can therefore be unable to tell whether a call matches.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from inspect import Parameter
from typing import Any

from celeriac._core.model.errors import InvalidArgument
from celeriac._core.model.hidden import MASK, HiddenArguments
from celeriac._core.model.introspection import signature_of

_WORD = re.compile(r'(?:([^\W\d]\w*(?:\.\w+)*)=)?(?:"([^"]*)"(?!\S)|(\S*))')
_TOKEN = re.compile(r"""'(?:[^'\\]|\\.)*'?|"(?:[^"\\]|\\.)*"?|[][(){},:]""")
_STRING = re.compile(r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*\"""")
_WRAPPED = re.compile(r"(?:UUID|Decimal)\('([^']*)'\)")

LoadTasks = Callable[[], Mapping[str, Any]]
"""Returns the app's tasks by name, such as `AppInternals.load_tasks`."""
Knows = Callable[[str, str], "bool | None"]
"""Returns whether the argument with a name has a value, or None if it does not know."""


class Search:
    """Words that must all match.

    A plain word, or a ``"quoted phrase"``, matches a part of a task's text, ignoring case. ``tenant=acme`` matches if
    that argument has exactly this value.

    Args:
        text: The words. None and an empty text match everything.
        load_tasks: Gives the parameter names of positional arguments. It is called only if one is needed.
        field: The name of the search in an error.
        hidden_of: Returns what to hide of a task, in case its sender has not hidden it.

    Raises:
        InvalidArgument: A word ends with ``=``.
    """

    def __init__(
        self,
        text: str | None,
        load_tasks: LoadTasks = dict,
        field: str = "search",
        hidden_of: Callable[[str], HiddenArguments | None] | None = None,
    ) -> None:
        self._hidden_of = hidden_of
        self._load_tasks = load_tasks
        self._signatures: dict[str, tuple[Sequence[str], Any]] = {}
        self._takes: dict[tuple[str, str], bool] = {}
        self._words: list[str] = []
        self.values: list[tuple[str, str]] = []
        """The name and the value in each ``name=value``."""
        for word in _WORD.finditer(text or ""):
            key, quoted, plain = word.groups()
            if key and plain == "":
                raise InvalidArgument(field, f'{key}= has no value; write {key}=VALUE, or {key}="" for an empty text')
            if key:
                self.values.append((key, _value_of(plain) if quoted is None else quoted))
            elif quoted or plain:
                self._words.append((quoted or plain).lower())

    def __bool__(self) -> bool:
        """Return whether there is a word, so that a task may fail to match."""
        return bool(self._words or self.values)

    def matches(self, task: str, args: str, kwargs: str, *texts: str | None) -> bool:
        """Return whether a call matches. Plain words are also looked for in `texts`, such as its id and its error."""
        return self.compare(task, args, kwargs, texts) is True

    @property
    def has_plain_words(self) -> bool:
        """Whether a word is not of the form ``name=value``."""
        return bool(self._words)

    def compare(
        self, task: str, args: str, kwargs: str, texts: Sequence[str | None], knows: Knows | None = None
    ) -> bool | None:
        """Return what `matches` does, or None if that depends on arguments that are cut off, hidden or encrypted.

        `knows` is asked about an argument that the call does not show.
        """
        args, kwargs = self._shown(task, args, kwargs)
        is_whole = _is_whole(args, kwargs)
        is_certain = True
        if self._words:
            text = "\n".join((task, args, kwargs, *filter(None, texts))).lower()
            is_certain = all(word in text for word in self._words)
            if is_whole and not is_certain:
                return False
        for name, value in self.values:
            known = None if knows is None else knows(name, value)
            has_value = self._has_value(task, args, kwargs, name, value, known)
            if has_value is False:
                return False
            is_certain = is_certain and has_value is True
        return True if is_certain else None

    def _has_value(self, task: str, args: str, kwargs: str, name: str, value: str, known: bool | None) -> bool | None:
        if known:  # the text of a key, such as a date, may differ from its `repr`
            return True
        both = args + kwargs
        is_whole = _is_whole(args, kwargs)
        if is_whole and "\\" not in both and MASK not in both and value not in both:
            return False  # much faster than parsing
        parameter, *path = name.split(".")
        given = _field_of(self.arguments(task, args, kwargs).get(parameter), path)
        if given is not None and given != MASK:
            return given == value
        if known is not None:
            return known
        if given == MASK:
            return None
        if is_whole:
            return None if self._may_be_unnamed(task, args, value, path) else False
        return None if self._may_take(task, parameter) else False

    def _may_take(self, task: str, name: str) -> bool:
        """Return False if the app knows that a task has no such parameter."""
        if (task, name) not in self._takes:
            parameters = parameters_of(self._load_tasks().get(task))
            takes = parameters is None or any(one.name == name or one.kind is one.VAR_KEYWORD for one in parameters)
            self._takes[task, name] = takes
        return self._takes[task, name]

    def arguments(self, task: str, args: str, kwargs: str) -> dict[str, str]:
        """Return the arguments of a call by name, as ``key=value`` matches them: strings have no quotes.

        An argument is left out if its `repr` was cut off, or if it is positional and has no name (see `with_names`).
        """
        args, kwargs = self._shown(task, args, kwargs)
        positional = [_value_of(value) for _, value in _items(args)]
        named = dict(zip(self._names_of(task, args, kwargs) if positional else (), positional, strict=False))
        return named | {_value_of(key): _value_of(value) for key, value in _items(kwargs) if key}

    def may_conceal(self, task: str, args: str, kwargs: str, name: str) -> bool:
        """Return whether a call may have an argument that `arguments` has left out."""
        names, _ = self._signature_of(task)
        named_count = len(self._names_of(task, args, kwargs))
        has_unnamed = name in names and len([*_items(args)]) > named_count
        return has_unnamed or (not _is_whole(args, kwargs) and self._may_take(task, name))

    def with_names(self, task: str, args: str, kwargs: str) -> str:
        """Return the arguments of a call as ``order=7, tenant='acme'``, without those that are hidden.

        A positional argument has no name if the app does not know the task, or if a decorator may shift it.
        A text of the sender's own stays as it is.
        """
        args, kwargs = self._shown(task, args, kwargs)
        positional = [args]
        if args.startswith(("(", "[")) and args != "(...)":
            values = [value for _, value in _items(args, with_cut_off=True)]
            names = self._names_of(task, args, kwargs) if values else ()
            positional = [f"{name}={value}" for name, value in zip(names, values, strict=False)] + values[len(names) :]
        keywords = [kwargs]
        if kwargs.startswith("{"):
            items = _items(kwargs, with_cut_off=True)
            keywords = [f"{_value_of(key)}={value}" if key else value for key, value in items]
        return ", ".join(filter(None, positional + keywords))

    def whole_word(self, name: str) -> str:
        """Return a worker's name if it is one of the words. A part of it, such as "web", would match by accident."""
        return name if name.lower() in self._words else ""

    def _names_of(self, task: str, args: str, kwargs: str) -> Sequence[str]:
        """Return the parameters for a call's positional arguments, up to the first that a decorator may shift."""
        names, internals = self._signature_of(task)
        if not _is_decorated(internals):
            return names
        positional = [value for _, value in _items(args, with_cut_off=True)]
        keywords = dict.fromkeys(_value_of(key) for key, _ in _items(kwargs, with_cut_off=True))
        if internals.checks_arguments and not _is_whole(args, kwargs):
            # The sender refuses a call without the required arguments, so they are in the part that is cut off.
            keywords.update(dict.fromkeys(internals.check_arguments.missing(positional, keywords)))
        count = internals.count_unshifted(positional, keywords)
        return () if count > len(names) else names[:count]  # with too many, a decorator may remove any of them

    def _may_be_unnamed(self, task: str, args: str, value: str, path: Sequence[str]) -> bool:
        """Return whether a positional argument has a value, and may be for a parameter that the call does not show."""
        names, internals = self._signature_of(task)
        if names and not _is_decorated(internals):
            return False
        given = (_field_of(_value_of(item), path) for _, item in _items(args) if value in item)
        return any(each in {value, MASK} for each in given)

    def _signature_of(self, task: str) -> tuple[Sequence[str], Any]:
        """Return the positional parameters of a task and its `TaskInternals`, which an unknown task lacks."""
        if task not in self._signatures:
            found = self._load_tasks().get(task)
            self._signatures[task] = (_positional_names(found), getattr(found, "_celeriac", None))
        return self._signatures[task]

    def _shown(self, task: str, args: str, kwargs: str) -> tuple[str, str]:
        hidden = self._hidden_of and self._hidden_of(task)
        return hidden.in_reprs(args, kwargs) if hidden else (args, kwargs)


def _is_decorated(internals: Any) -> bool:
    """Return whether a decorator or the class of a task may change its arguments. An unknown task has no `internals`."""
    return internals is not None and bool(internals.hides_signature or internals.may_change_arguments)


def _is_whole(args: str, kwargs: str) -> bool:
    """Return whether these are the complete `repr`s of a call's arguments."""
    is_closed = args.endswith((")", "]")) and (not kwargs or kwargs.endswith("}"))
    return is_closed and args != "(...)" and kwargs != "{...}"


def parameters_of(task: Any) -> Collection[Parameter] | None:
    """Return the parameters of a task, or None if they are not known."""
    try:
        return None if task is None else signature_of(task.run).parameters.values()
    except (TypeError, ValueError):  # some built-in functions have no signature
        return None


def _positional_names(task: Any) -> Sequence[str]:
    return [
        one.name for one in parameters_of(task) or () if one.kind in {one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD}
    ]


def _items(text: str, *, with_cut_off: bool = False) -> Iterator[tuple[str, str]]:
    """Yield the key, if any, and the value of each complete item in the `repr` of a tuple, a list or a dict."""
    depth = 0
    start = 1
    key = ""
    for token in _TOKEN.finditer(text):
        mark = token[0]
        if depth == 1 and mark == ":" and text[0] == "{" and not key:
            key = text[start : token.start()].strip()
            start = token.end()
        elif depth == 1 and mark in {",", ")", "]", "}"}:
            if value := text[start : token.start()].strip():
                yield key, value
            key = ""
            start = token.end()
        depth += (mark in {"(", "[", "{"}) - (mark in {")", "]", "}"})
    if with_cut_off and (rest := text[start:].strip()):
        yield key, rest


def _field_of(value: str | None, path: Sequence[str]) -> str | None:
    """Follow a path through the `repr` of dictionaries. The field of another object is as unknown as a hidden one."""
    for name in path:
        if value is None:
            return None
        if not value.startswith("{") or value == "{...}":
            return MASK
        value = next((_value_of(item) for key, item in _items(value) if _value_of(key) == name), None)
    return value


def search_word(name: str, value: str) -> str:
    """Return the word that finds the calls in which an argument has this value."""
    is_plain = re.fullmatch(r"""[^\s"']+""", value)
    return f"{name}={value}" if is_plain else f'{name}="{value}"'


def _value_of(text: str) -> str:
    """Return the content of the `repr` of a string, a UUID or a decimal, and any other `repr` unchanged."""
    if wrapped := _WRAPPED.fullmatch(text):
        return wrapped[1]
    if not _STRING.fullmatch(text):
        return text
    try:
        return str(ast.literal_eval(text)) if "\\" in text else text[1:-1]
    except (SyntaxError, ValueError):
        return text
