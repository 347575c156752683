"""The layout of the tests themselves."""

from __future__ import annotations

import re

from arch.source import PACKAGE
from support.paths import ROOT

TESTS = ROOT / "tests"
TIERS = sorted(path.name for path in TESTS.iterdir() if any(path.rglob("test_*.py")) and path.name != "typing")
"""`typing` is left out: that name imports the standard library's module."""

WITHOUT_PACKAGE = {
    "integration/adapters/server_faults",
    "integration/chaos",
    "integration/docs",
    "integration/suite",
    "integration/upgrades",
    "unit/chaos",
    "unit/inventory",
}
"""The folders whose tests are about several packages, or about something outside `celeriac`."""


def test_the_folders_of_unit_and_integration_tests_follow_the_source():
    packages = {path.parent.relative_to(PACKAGE).as_posix().removeprefix("_") for path in PACKAGE.rglob("__init__.py")}
    files = [*TESTS.glob("unit/**/test_*.py"), *TESTS.glob("integration/**/test_*.py")]
    folders = {file.parent.relative_to(TESTS).as_posix() for file in files}
    assert {folder for folder in folders if folder.partition("/")[2] not in packages} == WITHOUT_PACKAGE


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


def test_continuous_integration_runs_every_file_outside_the_folders_with_a_target_of_their_own():
    lists = re.findall(r"^(?:UNIT|INTEGRATION) := (.*)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    in_tiers = {folder.removeprefix("tests/") for folders in lists for folder in folders.split()}
    assert set(TIERS) - in_tiers == {"browser", "ecosystem", "hosts", "lowest", "proof", "pypy", "release"}
