"""The pages that tell a reader where things are: ARCHITECTURE.md, the docstrings of packages, and the design notes."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from functools import cache
from pathlib import Path

import pytest

from arch.source import PACKAGE, modules, names, nodes
from support import manual
from support.paths import ROOT

ARCHITECTURE = ROOT / "ARCHITECTURE.md"
DESIGN = ROOT / "docs" / "design"

FEATURES = sorted(path.parent for path in PACKAGE.glob("_features/*/__init__.py"))
FEATURE_HEADINGS = ("Stored keys", "Modules")

ABOVE_THE_ENGINE = {"_features", "app", "cli", "console", "contrib", "operations", "public", "testing", "web"}
MIGRATIONS = "celeriac._core.wire.migrations"
"""The one place for the earlier shapes of all stored records, so also for those of features. It decides nothing."""
FEATURE_WORDS = {
    "atomic": r"is_atomic|^atomic$|Atomic(Call|Control)",
    "batches": r"(?i)batching|batch_buffer|batch_item",
    "bundles": r"(?i)bundle|^SLOT_(PROPERTY|BYTES)$|^NOTE_TASK$|^MemberEnded$",
    "durable": r"(?i)durable|journal|^COPY_(PROPERTY|BYTES)$",
    "equal_calls": r"(?i)debounce|^unique(ness|_for|_by)?$|compares_calls|SendStamp|^(STAMP|WAITING)_(PROPERTY|BYTES)$",
    "output": r"^output$|^Output|StreamEvent|eager_pages",
}
"""Feature -> a pattern for the identifiers that belong to it."""
LINES_BELOW_MAX = {"atomic": 33, "batches": 12, "bundles": 72, "durable": 145, "equal_calls": 59, "output": 16}
"""Feature -> the number of lines in the lower layers that use such an identifier.

These are real rules, such as that the engine does not discard a revoked durable task, and a hook would only hide them.
The numbers should not grow: look for a place in the feature's folder first.
"""


def _missing_paths(text: str, *folders: Path) -> list[str]:
    """Return the paths of source files and folders in a text that exist in none of the usual places."""
    # Capital letters are a placeholder, as in `cli/commands/NAME.py`.
    paths = re.findall(r"(?<!`)`((?:\w+/)+(?:[a-z0-9_]+\.(?:py|lua|js))?)`", text)
    return [path for path in paths if not any((folder / path).exists() for folder in (*folders, PACKAGE, ROOT))]


def test_the_tree_on_the_architecture_page_has_every_package_and_feature():
    (tree,) = re.findall(r"(?s)```text\nceleriac/\n.*?```", ARCHITECTURE.read_text("utf-8"))
    patterns = ("*", "_core/*", "_features/*", "adapters/*")
    packages = {path.parent.name for pattern in patterns for path in PACKAGE.glob(f"{pattern}/__init__.py")}
    assert packages - set(re.findall(r"(\w+)/", tree)) == set()


def test_the_pages_for_contributors_name_only_paths_that_exist():
    pages = [ARCHITECTURE, ROOT / "CONTRIBUTING.md", *DESIGN.glob("*.md")]
    missing = {page.name: _missing_paths(page.read_text("utf-8")) for page in pages}
    assert {name: paths for name, paths in missing.items() if paths} == {}


def test_the_docstrings_of_modules_name_only_paths_and_modules_that_exist():
    missing = {}
    for module in modules():
        text = ast.get_docstring(module.tree) or ""
        private_names = re.findall(r"`(celeriac\._[\w.]+)`", text)
        unknown = [name for name in private_names if not {name, name.rpartition(".")[0]} & names()]
        missing[module.where] = [*_missing_paths(text, module.path.parent, module.path.parents[1]), *unknown]
    assert {where: found for where, found in missing.items() if found} == {}


@pytest.mark.parametrize("folder", FEATURES, ids=lambda folder: folder.name)
def test_a_feature_explains_its_keys_and_each_of_its_modules(folder):
    text = ast.get_docstring(ast.parse((folder / "__init__.py").read_text("utf-8")))
    assert [heading for heading in FEATURE_HEADINGS if heading not in text.splitlines()] == []
    files = [path.relative_to(folder).as_posix() for path in folder.rglob("*.py") if path.name != "__init__.py"]
    assert [file for file in files if f"`{file}`" not in text] == []


@cache
def _identifiers_below() -> dict[str, set[tuple[str, int]]]:
    """Return each identifier that the lower layers use, with the modules and lines that do."""
    places = defaultdict(set)
    for module in modules():
        if module.package in ABOVE_THE_ENGINE or module.name == MIGRATIONS:
            continue
        for node in nodes(module.tree):
            identifier = getattr(node, "id", None) or getattr(node, "attr", None) or getattr(node, "arg", None)
            if identifier:
                places[identifier].add((module.name, node.lineno))
    return places


@pytest.mark.parametrize("feature", [folder.name for folder in FEATURES])
def test_the_lower_layers_know_no_more_of_a_feature_than_they_did(feature):
    lines = set()
    for identifier, places in _identifiers_below().items():
        if re.search(FEATURE_WORDS[feature], identifier):
            lines |= places
    assert len(lines) <= LINES_BELOW_MAX[feature]


def test_the_source_cites_only_pages_and_headings_that_exist():
    citation = re.compile(r'(?:"([^"\n]+)" in )?(docs/[\w/-]+\.md)(?:#([\w-]+))?')
    files = [*PACKAGE.rglob("*.py"), *PACKAGE.rglob("*.lua")]
    cited = {found for file in files for found in citation.findall(file.read_text("utf-8"))}
    assert {page for _, page, _ in cited if not (ROOT / page).is_file()} == set()

    sections = {(page, anchor or manual.anchor_of(heading)) for heading, page, anchor in cited if heading or anchor}
    assert sections
    assert {(page, anchor) for page, anchor in sections if anchor not in manual.anchors_on(ROOT / page)} == set()


def test_the_index_of_the_design_notes_lists_each_once():
    listed = re.findall(r"\]\(([\w-]+\.md)\)", (DESIGN / "README.md").read_text("utf-8"))
    assert sorted([*listed, "README.md"]) == sorted(path.name for path in DESIGN.glob("*.md"))
