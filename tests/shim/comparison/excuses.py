"""Read the intended differences, and decide which differences and excuses fail the test."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from shim.comparison.differences import Difference

EXCUSES = Path(__file__).with_name("excuses.txt")

NEVER_EXCUSED = ("call", "patch", "protocol")
"""The kinds of difference that the objects that programs use must not have, with or without an excuse."""
OTHER_VALUES = ("value", "extra")
OTHER_VALUES_MAX = 40
"""The objects that programs use may have this many differences of the kinds in `OTHER_VALUES`, each with an excuse."""


class Excuse(NamedTuple):
    """One line of `excuses.txt`."""

    pattern: str
    """A kind and a path, in which ``*`` matches any text."""
    reason: str
    line_number: int

    def covered(self, differences: Sequence[Difference]) -> list[Difference]:
        expression = re.compile(".*".join(map(re.escape, self.pattern.split("*"))))
        return [difference for difference in differences if expression.fullmatch(difference.label)]


def parse_excuses(text: str) -> list[Excuse]:
    """Return the excuses, each with the comment above its group. A blank line or a ``##`` heading ends a group."""
    excuses = []
    comment: list[str] = []
    follows_comment = False
    for number, line in enumerate(map(str.strip, text.splitlines()), start=1):
        is_comment = line.startswith("#") and not line.startswith("##")
        if is_comment:
            words = line.removeprefix("#").split()
            comment = [*comment, *words] if follows_comment else words
        elif not line or line.startswith("##"):
            comment = []
        else:
            excuses.append(Excuse(line, " ".join(comment), number))
        follows_comment = is_comment
    return excuses


def find_faults(differences: Sequence[Difference], excuses: Sequence[Excuse]) -> list[str]:
    """Return a line for each difference and each excuse that fails the test."""
    faults = []
    excused = set()
    for excuse in excuses:
        covered = excuse.covered(differences)
        excused.update(covered)
        if not covered:
            faults.append(f"line {excuse.line_number} excuses nothing, so delete it: {excuse.pattern}")
        if not excuse.reason:
            faults.append(f"line {excuse.line_number} needs a comment with its reason: {excuse.pattern}")

    for difference in differences:
        if difference.area == "program" and difference.kind in NEVER_EXCUSED:
            faults.append(f"cannot be excused: {difference}")
        elif difference not in excused:
            faults.append(f"not excused: {difference}")

    count = sum(difference.area == "program" and difference.kind in OTHER_VALUES for difference in differences)
    if count > OTHER_VALUES_MAX:
        faults.append(f"the objects that programs use have {count} other values, and may have {OTHER_VALUES_MAX}")
    return faults
