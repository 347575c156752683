"""The tables in the guide match the adapters' facts. ``CELERIAC_WRITE_DOCS=1`` rewrites them."""

import importlib
import os
import re

import pytest

from adapters.harness import HERE, ROOT, documented_row

pytestmark = pytest.mark.slow

PAGE = ROOT / "docs/stores/other-systems.md"


def test_the_guide_shows_the_declared_facts():
    modules = [path.stem for path in sorted(HERE.glob("test_*.py")) if "\nSYSTEM = " in path.read_text()]
    systems = [importlib.import_module(f"adapters.{name}").SYSTEM for name in modules]
    text = PAGE.read_text()
    for role in ("broker", "store"):
        table = re.search(rf"<!-- generated: {role}s -->\n\n(?:\|.*\n){{2}}((?:\|.*\n)*)", text)
        old = {line.split(" | ")[0][2:]: line for line in table[1].splitlines()}
        # The row of a system whose driver is missing cannot be checked.
        rows = [
            documented_row(system) if system.has_driver() else old.get(system.title, f"| {system.title} | missing |")
            for system in sorted(systems, key=lambda system: system.title.lower())
            if system.role == role
        ]
        text = text[: table.start(1)] + "".join(f"{row}\n" for row in rows) + text[table.end(1) :]
    if os.environ.get("CELERIAC_WRITE_DOCS"):
        PAGE.write_text(text)
    assert PAGE.read_text() == text, "run `make adapter-table`"
