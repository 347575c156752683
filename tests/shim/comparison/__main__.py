"""Print each difference from Celery's objects, their counts, and what fails the test."""

from __future__ import annotations

import sys
import tempfile
from collections import Counter
from pathlib import Path

from shim.comparison.differences import AREAS, KINDS, Difference, Facts, area_of, compare
from shim.comparison.excuses import EXCUSES, find_faults, parse_excuses
from shim.comparison.runs import observe_both
from support.paths import celery_python
from support.servers.redis import RedisServer


def main() -> int:
    """Return 1 if the test would fail."""
    python = celery_python()
    if python is None:
        sys.exit("real Celery is not installed; run `make peers`")

    with tempfile.TemporaryDirectory() as folder:
        server = RedisServer(Path(folder, "redis"))
        server.start()
        try:
            theirs, ours = observe_both(python, Path(folder), server.url())
        finally:
            server.kill()

    differences = compare(theirs, ours)
    _print_list(differences)
    _print_table(theirs, differences)

    faults = find_faults(differences, parse_excuses(EXCUSES.read_text()))
    print(f"\nFaults: {len(faults)}", *faults, sep="\n")
    return 1 if faults else 0


def _print_list(differences: list[Difference]) -> None:
    for area, meaning in AREAS.items():
        in_area = [difference for difference in differences if difference.area == area]
        print(f"## {area}: {meaning}", *in_area, "", sep="\n")


def _print_table(theirs: Facts, differences: list[Difference]) -> None:
    names = Counter(
        area_of(path) for (question, path), answer in theirs.items() if question == "has" and answer is True
    )
    counts = Counter((difference.area, difference.kind) for difference in differences)

    rows = [["", "names", *KINDS]]
    rows += [[area, str(names[area]), *(str(counts[area, kind]) for kind in KINDS)] for area in AREAS]
    for heading, *cells in rows:
        print(heading.ljust(8), *(cell.rjust(8) for cell in cells))

    print()
    for kind, meaning in KINDS.items():
        print(kind.ljust(9), meaning)


if __name__ == "__main__":
    sys.exit(main())
