"""The pages of the manual, and the examples on them.

An example begins at a marker such as ``<!-- examples: session -->``, and ends at the next marker or with its page. Each
example runs in an empty folder of its own.

| Marker | How the example is tested |
|---|---|
| `session` | `integration/docs/reader.py` follows it from top to bottom, and compares all output. |
| `typed session` | The same, and its Python passes `mypy --strict`. |
| `program` | `integration/docs/test_docs.py` runs it as one program beside a worker, or runs its `test_*.py` with pytest. |
| `sandbox` | The same without a worker, for a program that uses the test sandbox. |
| `several brokers` | The same, beside the workers that it starts on three Redis servers. |
| `not run` | It is an excerpt, or a test of its subject runs it. |

An example with the line ``<!-- builds on: other.md -->`` also gets the first block of that page, which is its program.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

from support.paths import ROOT

DOCS = ROOT / "docs"
PAGES = sorted([ROOT / "README.md", *DOCS.rglob("*.md")])
KINDS = ("session", "typed session", "program", "sandbox", "several brokers", "not run")
MARKER = re.compile(r"^<!-- examples: (.*) -->$", re.MULTILINE)
BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
"""A block of code: its language and its text."""
_BUILDS_ON = re.compile(r"^<!-- builds on: (.*) -->$", re.MULTILINE)


@dataclass(frozen=True)
class Example:
    """The part of a page from one marker to the next.

    Attributes:
        page: The file.
        number: Counts the markers of the page, from 1.
        kind: What the marker says.
        text: The Markdown below the marker.
    """

    page: Path
    number: int
    kind: str
    text: str

    def __str__(self) -> str:
        """Return the id of its tests, such as ``tasks/limits.md-2``."""
        return f"{name_of(self.page)}-{self.number}"


def name_of(page: Path) -> str:
    """Return the name by which ``pytest -k`` selects the tests of a page, such as ``tasks/limits.md``."""
    return page.relative_to(ROOT).as_posix().removeprefix("docs/")


def examples_on(page: Path) -> list[Example]:
    """Return the examples of a page, in its order."""
    markdown = _BUILDS_ON.sub(lambda line: _first_block_on(page.parent / line[1]), page.read_text(encoding="utf-8"))
    _unmarked, *parts = MARKER.split(markdown)
    marked = zip(parts[::2], parts[1::2], strict=True)
    return [Example(page, number, kind, text) for number, (kind, text) in enumerate(marked, start=1)]


def _first_block_on(page: Path) -> str:
    block = BLOCK.search(page.read_text(encoding="utf-8"))
    assert block, f"{name_of(page)} has no program to build on"
    return block[0]


def examples(*kinds: str) -> list[Example]:
    """Return the examples of some kinds on all pages."""
    found = [example for page in PAGES for example in examples_on(page) if example.kind in kinds]
    assert found, f"no page has an example marked {kinds}, so pytest would skip their test"
    return found


def anchor_of(heading: str) -> str:
    """Return the anchor that GitHub and the site give a heading."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def anchors_on(page: Path) -> set[str]:
    """Return what links can lead to within a page."""
    prose = BLOCK.sub("", page.read_text(encoding="utf-8"))
    return {anchor_of(heading) for heading in re.findall(r"(?m)^#+ (.+)$", prose)}
