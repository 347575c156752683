"""Search words, which select tasks in the same way in the queues, among the failures and in the history.

A search reads only the sender's `argsrepr` and `kwargsrepr`. It never decodes a body, and cannot find a hidden argument.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from celeriac.model.errors import InvalidArgument
from celeriac.model.hidden import HiddenArguments
from celeriac.model.introspection import signature_of

_WORD = re.compile(r'(?:([^\W\d]\w*)=)?(?:"([^"]*)"(?!\S)|(\S*))')
_TOKEN = re.compile(r"""'(?:[^'\\]|\\.)*'?|"(?:[^"\\]|\\.)*"?|[][(){},:]""")
_STRING = re.compile(r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*\"""")
_WRAPPED = re.compile(r"(?:UUID|Decimal)\('([^']*)'\)")

LoadTasks = Callable[[], Mapping[str, Any]]
"""Returns the app's tasks by name, such as `Celeriac.load_tasks`."""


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
        self._parameters: dict[str, Sequence[str]] = {}
        self._words: list[str] = []
        self._values: list[tuple[str, str]] = []
        for word in _WORD.finditer(text or ""):
            key, quoted, plain = word.groups()
            if key and plain == "":
                raise InvalidArgument(field, f'{key}= has no value; write {key}=VALUE, or {key}="" for an empty text')
            if key:
                self._values.append((key, _value_of(plain) if quoted is None else quoted))
            elif quoted or plain:
                self._words.append((quoted or plain).lower())

    def __bool__(self) -> bool:
        """Return whether there is a word, so that a task may fail to match."""
        return bool(self._words or self._values)

    def matches(self, task: str, args: str, kwargs: str, *texts: str | None) -> bool:
        """Return whether a call matches. Plain words are also looked for in `texts`, such as its id and its error."""
        args, kwargs = self._shown(task, args, kwargs)
        if self._words:
            text = "\n".join((task, args, kwargs, *filter(None, texts))).lower()
            if not all(word in text for word in self._words):
                return False
        if not self._values:
            return True
        both = args + kwargs
        if "\\" not in both and not all(value in both for _, value in self._values):
            return False  # much faster than parsing
        given = self.arguments(task, args, kwargs)
        return all(given.get(key) == value for key, value in self._values)

    def arguments(self, task: str, args: str, kwargs: str) -> dict[str, str]:
        """Return the arguments of a call by name, as ``key=value`` matches them: strings have no quotes.

        An argument is left out if its `repr` was cut off, or if it is positional and the app does not know the task.
        """
        args, kwargs = self._shown(task, args, kwargs)
        positional = [_value_of(value) for _, value in _items(args)]
        if positional and task not in self._parameters:
            self._parameters[task] = _positional_names(self._load_tasks().get(task))
        named = dict(zip(self._parameters.get(task, ()), positional, strict=False))
        return named | {_value_of(key): _value_of(value) for key, value in _items(kwargs) if key}

    def _shown(self, task: str, args: str, kwargs: str) -> tuple[str, str]:
        hidden = self._hidden_of and self._hidden_of(task)
        return hidden.in_reprs(args, kwargs) if hidden else (args, kwargs)


def _positional_names(task: Any) -> Sequence[str]:
    try:
        parameters = signature_of(task.run).parameters.values() if task is not None else ()
    except (TypeError, ValueError):  # some built-in functions have no signature
        return ()
    return [one.name for one in parameters if one.kind in {one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD}]


def _items(text: str) -> Iterator[tuple[str, str]]:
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
