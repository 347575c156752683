"""A term is defined once. Italics in a docstring mark the definition (see "Language" in STYLE.md)."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from functools import cache

from arch.source import modules, nodes
from support.paths import ROOT

_GLOSSARY = ROOT / "docs/reference/glossary.md"
_CODE = re.compile(r"``.*?``|`.*?`", re.DOTALL)
_ITALICS = re.compile(r"(?<![\w*])\*([A-Za-z][A-Za-z\- \n]{0,40}?[a-z])\*(?![\w*])")
_LINK_MARKUP = re.compile(r"\]\(.*?\)|[\[*]")


def _singular(term: str) -> str:
    term = " ".join(term.lower().split())
    return re.sub(r"(?<=[^s])s$", "", re.sub(r"ies$", "y", term))


def terms_in(docstring: str) -> set[str]:
    """Return the terms that a docstring defines."""
    return set(map(_singular, _ITALICS.findall(_CODE.sub("", docstring))))


@cache
def _defining_modules() -> dict[str, set[str]]:
    found = defaultdict(set)
    for module in modules():
        for node in nodes(module.tree):
            is_text = isinstance(node, ast.Expr) and isinstance(getattr(node.value, "value", None), str)
            for term in terms_in(node.value.value) if is_text else ():
                found[term].add(module.name)
    return found


def test_italics_are_told_from_bold_text_and_code():
    assert terms_in("A *kept\nlane* and *entries*, but not **bold** or ``*args*``.") == {"kept lane", "entry"}


def test_no_term_is_defined_in_two_modules():
    assert {term: names for term, names in _defining_modules().items() if len(names) > 1} == {}


def test_no_module_defines_a_term_of_the_glossary():
    rows = [line for line in _GLOSSARY.read_text("utf-8").splitlines() if line.startswith("| ")]
    first_cells = [_LINK_MARKUP.sub("", row.split("|")[1]) for row in rows]
    glossary = {_singular(term) for cell in first_cells for term in cell.split(",")} - {"term", "word"}

    assert {"lease", "permit"} <= glossary
    assert {term: names for term, names in _defining_modules().items() if term in glossary} == {}
