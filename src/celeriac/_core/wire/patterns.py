"""Matching of untrusted regular expressions, with limits on time and memory.

Python's matcher backtracks, blocks all threads and cannot be interrupted, so even a short pattern can hang a process.
The package `regex` has a timeout for matching. But it compiles a repetition into copies of the repeated part, and its
releases for Python 3.10 have no timeout for that. So the size of the result is bounded beforehand.
"""

from __future__ import annotations

import math
import re

from celeriac._core.model.advice.extras import pip_command
from celeriac._core.model.errors import MissingDependency

TIMEOUT_S = 0.1
"""The processor time for one match, during which other threads wait. A usual pattern needs microseconds."""
EXPANDED_CHARS_MAX = 200_000
"""The maximum length of a pattern with its repetitions written out."""


def matches(pattern: str, text: str) -> bool:
    """Return whether the pattern matches the start of the text.

    Raises:
        ValueError: The pattern is invalid, is too large, or takes too long on this text.
        MissingDependency: `regex` is not installed. Only CPython installs it.
    """
    try:
        import regex  # imported lazily: few workers ever get a regular expression
    except ImportError as exc:
        reason = "the matcher 'pcre' needs the regex package on this node, unlike 'glob'"
        raise MissingDependency(reason, pip_command("regex")) from exc

    try:
        re.compile(pattern)  # refuses what only `regex` has, such as recursion
    except (re.error, RecursionError, OverflowError) as exc:
        raise ValueError(f"it is not a valid regular expression: {exc}") from exc

    _check_size(pattern)

    try:
        compiled = regex.compile(pattern, regex.VERSION0, cache_pattern=False)
        # The timeout counts the time of the whole process, so other threads must not run meanwhile.
        return compiled.match(text, timeout=TIMEOUT_S, concurrent=False) is not None
    except TimeoutError as exc:
        raise ValueError("it takes too long to match; use fewer repetitions, especially nested ones") from exc
    except Exception as exc:  # no pattern may end the thread that receives commands
        raise ValueError(f"it cannot be matched: {exc!r}") from exc


def _check_size(pattern: str) -> None:
    """Raise ValueError if the pattern would be too large with its largest repetitions nested in each other."""
    unescaped = re.sub(r"\\.", "_", pattern)
    counts = re.findall(r"\{([0-9]*)[,}]", unescaped)
    possible_counts = re.findall(r"\{[\w\s#,}]", unescaped)  # any other brace is a literal one, as in [^{]
    if len(counts) != len(possible_counts):
        raise ValueError("it has a brace that does not begin a plain count; escape it with a backslash")

    copies = [int(count or 0) + 1 for count in counts] + [2] * unescaped.count("+")
    # Counts multiply only through a group that is repeated. In verbose mode, a space or a comment may come first.
    depth_max = len(re.findall(r"\)[+{\s#]", unescaped)) + 1
    expanded_chars = len(pattern) * math.prod(sorted(copies)[-depth_max:])
    if expanded_chars > EXPANDED_CHARS_MAX:
        raise ValueError("it could take too long to compile; use smaller counts or fewer groups")
