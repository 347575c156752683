"""Loading of the Lua scripts and lookup by name or SHA-1 digest."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence
from functools import cache, lru_cache
from pathlib import Path

from msgspec import Struct

from celeriac.adapters.redis.client.transport import Argument, Command

_FOLDER = Path(__file__).parents[1] / "lua"
_INCLUDE = re.compile(r"--@include (\w+)$")


class Script(Struct, frozen=True):
    """A Lua script and its SHA-1 digest."""

    name: str
    text: str
    sha: str

    def command(self, keys: Sequence[Argument], args: Sequence[Argument]) -> Command:
        """Return the command that runs this script."""
        return ("EVALSHA", self.sha, len(keys), *keys, *args)


_by_sha: dict[str, Script] = {}


@cache
def script(name: str) -> Script:
    """Load the script ``<name>.lua`` from the Lua folder.

    A line ``--@include other`` is replaced by the text of that file the first time it appears, so fragments that define
    local functions may include one another.
    """
    return register_script(name, "\n".join(_lines(name, set())))


@lru_cache(maxsize=64)
def script_with_constants(name: str, constants: str) -> Script:
    """Return a script with Lua text in front of it, such as the line ``local IS_CLUSTER = false``."""
    return register_script(name, constants + script(name).text)


def register_script(name: str, text: str) -> Script:
    """Create a script from `text` and make it available to `script_by_sha`."""
    made = Script(name, text, hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest())
    _by_sha[made.sha] = made
    return made


def script_by_sha(sha: str) -> Script | None:
    """Return the script with this digest, or None if this process has not registered it."""
    return _by_sha.get(sha)


def _lines(name: str, seen: set[str]) -> list[str]:
    if name in seen:
        return []
    seen.add(name)
    lines: list[str] = []
    for line in (_FOLDER / f"{name}.lua").read_text(encoding="utf-8").splitlines():
        found = _INCLUDE.match(line)
        lines += _lines(found[1], seen) if found else [line]
    return lines
