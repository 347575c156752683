"""All Python in the typed sessions of the manual passes ``mypy --strict``, without casts and without ignored errors."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from support import manual
from support.paths import ROOT
from support.recipes import files_in, write_django_project

pytestmark = pytest.mark.slow

_PYTHON = re.compile(r"^```py(?:thon)?\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_ESCAPE = re.compile(r"\bcast\b|type: *ignore|# *mypy:|no_type_check")
_DJANGO_CONFIG = """
[mypy]
plugins = mypy_django_plugin.main

[mypy.plugins.django-stubs]
django_settings_module = mysite.settings
"""


@pytest.fixture(scope="module")
def cache(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("mypy")


def write_recipe(markdown: str, folder: Path) -> list[str]:
    """Write the code of an example and a configuration for mypy, and return the names of the files to check."""
    files = {name: text for name, text in files_in(markdown).items() if name.endswith(".py")}
    if "mysite/settings.py" in files:
        write_django_project(files_in(markdown), folder)
        (folder / "mypy.ini").write_text(_DJANGO_CONFIG)
        # This line is from Django's template, and not from the page.
        settings = folder / "mysite" / "settings.py"
        settings.write_text(settings.read_text().replace("ALLOWED_HOSTS = []", "ALLOWED_HOSTS: list[str] = []"))
    else:
        (folder / "mypy.ini").write_text("[mypy]\n")
        for name, text in files.items():
            (folder / name).write_text(text)

    pasted = [block for block in _PYTHON.findall(markdown) if block not in files.values()]
    (folder / "pasted.py").write_text("\n".join(pasted))
    return [*files, "pasted.py"]


@pytest.mark.parametrize("example", manual.examples("typed session"), ids=str)
def test_a_recipe_passes_mypy_strict(example: manual.Example, tmp_path: Path, cache: Path):
    pytest.importorskip("mypy")
    names = write_recipe(example.text, tmp_path)
    assert len(names) > 1
    assert [name for name in names if _ESCAPE.search((tmp_path / name).read_text())] == []

    done = subprocess.run(
        [sys.executable, "-m", "mypy", "--strict", "--cache-dir", str(cache), *names],
        check=False,
        cwd=tmp_path,
        # As an installed package, so that mypy judges only the recipe.
        env={**os.environ, "PYTHONPATH": str(ROOT / "src"), "MYPYPATH": ""},
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert done.returncode == 0, done.stdout + done.stderr
