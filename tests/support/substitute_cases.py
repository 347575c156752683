"""Valid and invalid data on which msgspec and its substitute are compared."""

from __future__ import annotations

import json
from random import Random
from typing import Any

import msgspec

from support.substitute import Case, annotations

NAMES = list(annotations(msgspec))
_REPLACEMENTS = (
    *(None, True, False, 0, 1, 2, 7, 9, -1, 2**40, 0.0, 1.0, 2.5, -1e-7, 1e22),
    *("", "a", "b", "1", "-2", "1.5", "1e2", "true", "null", "blue", "Cat", "closed", "€"),
    *([], [1], ["a"], [1, "a", 2], {}, {"a": 1}, {"kind": "Cat"}),
)
_CHARACTERS = '0159:-+.,"\\{}[] eTZPa='
_STRICT_ONLY = ("datetime", "duration", "zone")
"""The substitute refuses ``strict=False`` for these."""


def _edited(text: str, chance: Random) -> str:
    """Remove, replace or insert one character."""
    start = chance.randint(0, len(text))
    end = start + chance.randint(0, 1)
    return text[:start] + chance.choice(["", chance.choice(_CHARACTERS)]) + text[end:]


def _changed(value: Any, chance: Random) -> Any:
    """Return plain data in which one part is added, removed, replaced or misspelled."""
    if isinstance(value, str) and chance.random() < 0.7:
        return _edited(value, chance)
    if not isinstance(value, (list, dict)) or not value or chance.random() < 0.1:
        return chance.choice(_REPLACEMENTS)
    copy = value.copy()
    key = chance.choice([*copy] if isinstance(copy, dict) else range(len(copy)))
    change = chance.choice(["add", "remove", "descend", "descend", "descend"])
    if change == "remove":
        del copy[key]
    elif change == "descend":
        copy[key] = _changed(copy[key], chance)
    elif isinstance(copy, dict):
        copy[_edited(key, chance)] = copy[key]
    else:
        copy.append(copy[key])
    return copy


def well_formed(name: str, chance: Random) -> list[Case]:
    """Return the annotation's example with at most one change, for each reader."""
    _, valid = annotations(msgspec)[name]
    plain = _changed(valid, chance) if chance.random() < 0.9 else valid
    text = json.dumps(plain, ensure_ascii=chance.random() < 0.5, indent=chance.choice([None, 1]))
    cases = [Case(name, "json", text.encode()), Case(name, "msgpack", msgspec.msgpack.encode(plain))]
    if name != "raw":
        cases.append(Case(name, "convert", plain))
    if name not in (*_STRICT_ONLY, "raw"):
        cases.append(Case(name, "loose", plain))
    return cases


def damaged(name: str, chance: Random) -> list[Case]:
    """Return the annotation's example as JSON with one character changed, and as MessagePack that lacks its end."""
    _, valid = annotations(msgspec)[name]
    packed = msgspec.msgpack.encode(valid)
    return [
        Case(name, "json", _edited(json.dumps(valid), chance).encode()),
        Case(name, "msgpack", packed[: chance.randrange(len(packed))]),
        Case(name, "msgpack", packed + msgspec.msgpack.encode(None)),
    ]
