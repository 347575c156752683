"""The layout of the tests themselves."""

from __future__ import annotations

import re

from support.paths import ROOT

TESTS = ROOT / "tests"
TIERS = sorted(path.name for path in TESTS.iterdir() if any(path.rglob("test_*.py")) and path.name != "typing")
"""`typing` is left out: that name imports the standard library's module."""


def test_no_module_lies_loose_among_the_directories():
    assert [path.name for path in TESTS.glob("*.py")] == ["conftest.py"]
    assert [path.name for path in (TESTS / "integration").glob("*.py")] == ["__init__.py"]


def test_tiers_share_helpers_only_through_the_support_package():
    pattern = re.compile(rf"^(?:from|import) ({'|'.join(TIERS)})\b", re.MULTILINE)
    wrong = [
        f"{path.relative_to(ROOT)} imports {tier}"
        for path in TESTS.rglob("*.py")
        for tier in pattern.findall(path.read_text(encoding="utf-8"))
        if tier != path.relative_to(TESTS).parts[0]
    ]
    assert not wrong
