"""The migration guide's recipes for pip, uv and Poetry, run as they are written on a project that has Celery installed."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from ecosystem.conftest import install_python
from support.paths import ROOT
from support.waiting import SCALE

_GUIDE = (ROOT / "docs/celery/switching.md").read_text()
BUILD, PIP_LINES, PIP, UV, POETRY_TABLE, POETRY = re.findall(
    r"```\w+\n(.*?)```", _GUIDE.partition("## Installing the compatibility package")[2].partition("\n## ")[0], re.DOTALL
)
# django-celery-results requires celery>=5.2.7,<6. kombu 5.6 with its extra "redis" requires redis<6.5.
REQUIREMENTS = {
    "pinned": ["celery[redis]==5.6.3", "django-celery-results==2.6.0"],
    "indirect": ["django-celery-results==2.6.0", "redis==7.0.1", "kombu==5.6.2"],
}
LATER = {
    "pip": [PIP, "pip install -U -r requirements.txt", "pip install flower==2.0.1", f"pip install pip==26.3.1\n{PIP}"],
    "uv": ["uv run python -V", "uv sync --upgrade", "uv add flower==2.0.1"],
    "poetry": ["poetry install", "poetry update", "poetry add flower==2.0.1"],
}
AFRESH = {
    "pip": "python -m venv .venv && .venv/bin/pip install -r requirements.txt",
    "uv": "uv sync --locked",
    "poetry": "python -m venv .venv && poetry install",
}


class Checkout:
    """A project's directory, with its environment in ``.venv`` activated."""

    def __init__(self, folder: Path, tools: Path) -> None:
        self.folder, self.tools = folder, tools

    def run(self, script: str, *, succeeds: bool = True) -> str:
        venv = self.folder / ".venv"
        path = os.pathsep.join([str(venv / "bin"), str(self.tools), os.environ["PATH"]])
        env = {**os.environ, "PATH": path, "VIRTUAL_ENV": str(venv), "PIP_NO_COMPILE": "0"}  # 0 turns compiling off
        done = subprocess.run(
            ["bash", "-ec", script], cwd=self.folder, env=env, capture_output=True, text=True, check=False
        )
        assert (done.returncode == 0) == succeeds, f"{script}\n{done.stdout}\n{done.stderr}"
        return done.stdout if succeeds else done.stdout + done.stderr

    def with_own_wheels(self, lines: str) -> str:
        """Replace the guide's names of wheels with those that were built."""

        def built_wheel(match: re.Match[str]) -> str:
            (wheel,) = (self.folder / "vendor").glob(f"{match[1]}-*.whl")
            return f"vendor/{wheel.name}"

        return re.sub(r"vendor/(\w+)-\S+\.whl", built_wheel, lines)

    def declare(self, tool: str, requirements: list[str], *, has_recipe: bool = False) -> None:
        """Write the project's requirements, with the lines that the guide adds to them or without."""
        if tool == "pip":
            wheels = self.with_own_wheels(PIP_LINES * has_recipe)
            (self.folder / "requirements.txt").write_text("\n".join([wheels, *requirements]))
            return
        if has_recipe:
            requirements = [*requirements, "celeriac", *["celery"] * ("celery[" not in requirements[0])]
        python = f"=={sys.version_info.major}.{sys.version_info.minor}.*"
        table = self.with_own_wheels(POETRY_TABLE * has_recipe)
        (self.folder / "pyproject.toml").write_text(
            f'[project]\nname = "shop"\nversion = "1"\nrequires-python = "{python}"\n'
            f"dependencies = {json.dumps(requirements)}\n[tool.poetry]\npackage-mode = false\n{table}"
        )

    def has_shim(self) -> bool:
        return self.run("python -c 'import celery; print(celery.SERIES)'") == "celeriac\n"


@pytest.fixture(scope="module")
def built(tmp_path_factory) -> Checkout:
    tools = install_python("installers", "pip==26.3.1", "uv==0.13.15", "poetry==2.5.3").parent
    parent = tmp_path_factory.mktemp("built")
    (parent / "celeriac").symlink_to(ROOT)
    (parent / "shop").mkdir()
    checkout = Checkout(parent / "shop", tools)
    checkout.run(BUILD)
    return checkout


@pytest.fixture
def shop(built, tmp_path) -> Checkout:
    return Checkout(shutil.copytree(built.folder, tmp_path / "shop"), built.tools)


def switch(shop: Checkout, tool: str, requirements: list[str]) -> None:
    shop.declare(tool, requirements)
    shop.run(AFRESH[tool].removesuffix(" --locked"))
    assert not shop.has_shim()
    if tool != "uv":
        shop.declare(tool, requirements, has_recipe=True)
    shop.run({"pip": PIP, "uv": UV, "poetry": POETRY}[tool])
    assert shop.has_shim()


@pytest.mark.timeout(900 * SCALE)
@pytest.mark.parametrize("requirements", REQUIREMENTS)
@pytest.mark.parametrize("tool", LATER)
def test_the_package_survives_later_installs_and_a_new_checkout(shop, tool, requirements):
    switch(shop, tool, REQUIREMENTS[requirements])
    for command in LATER[tool]:
        shop.run(command)
        assert shop.has_shim(), command
    shutil.rmtree(shop.folder / ".venv")
    shop.folder = shop.folder.rename(shop.folder.with_name("elsewhere"))
    shop.run(AFRESH[tool])
    assert shop.has_shim()
    shop.run("python -c 'import redis' && celeriac doctor --strict")


def test_poetry_takes_the_recipe_in_a_project_without_the_table_project(shop):
    table = shop.with_own_wheels(POETRY_TABLE)
    (shop.folder / "pyproject.toml").write_text(
        f'[tool.poetry]\npackage-mode = false\n{table}python = "^3.10"\ndjango-celery-results = "2.6.0"\n'
    )
    shop.run(f"python -m venv .venv\n{POETRY}poetry update")
    assert shop.has_shim()


@pytest.mark.parametrize("tool", LATER)
def test_a_pin_on_another_version_does_not_bring_celery_back(shop, tool):
    switch(shop, tool, REQUIREMENTS["pinned"])
    file = shop.folder / ("requirements.txt" if tool == "pip" else "pyproject.toml")
    file.write_text(file.read_text().replace("==5.6.3", "==5.5.3"))
    command = {"pip": PIP, "uv": "uv sync", "poetry": POETRY}[tool]
    shop.run(command, succeeds=tool != "pip")
    assert shop.has_shim()


@pytest.mark.parametrize("tool", LATER)
def test_an_application_that_pins_celery_is_installed_with_the_package(shop, tool):
    """The pin is in the metadata of another distribution, where the project cannot change it."""
    with zipfile.ZipFile(shop.folder / "pinning-1-py3-none-any.whl", "w") as wheel:
        metadata = "Metadata-Version: 2.1\nName: pinning\nVersion: 1\nRequires-Dist: celery[redis]==5.6.3\n"
        wheel.writestr("pinning-1.dist-info/METADATA", metadata)
        wheel.writestr("pinning-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr("pinning-1.dist-info/RECORD", "")
    switch(shop, tool, [f"pinning @ {Path(wheel.filename).as_uri()}"])
    shop.run(f"{LATER[tool][1]}\npython -c 'import redis'")
    assert shop.has_shim()


@pytest.mark.parametrize(
    "pin",
    ["redis==4.3.6", "redis==7.0.1", "django==4.2.16", "sqlalchemy==1.4.41", "gevent==23.9.1", "eventlet==0.33.3"],
)
def test_an_extra_accepts_the_version_that_a_project_pins(shop, pin):
    shop.declare("pip", [f"celery[{pin.partition('=')[0]}]", "kombu==5.6.2", pin], has_recipe=True)
    shop.run("uv venv && uv pip install -r requirements.txt")
    assert shop.has_shim()


@pytest.mark.parametrize(
    ("option", "words"), [("", "runs on Celery 5.5.3"), ("--ignore-installed", "mixed with Celery")]
)
def test_doctor_notices_that_celery_has_come_back(shop, option, words):
    shop.declare("pip", [], has_recipe=True)
    (shop.folder / "shop.py").write_text("from celery import Celery\napp = Celery(broker='memory://')\n")
    shop.run("uv venv && uv pip install pip -r requirements.txt && celeriac -A shop doctor")
    shop.run(
        f"pip install {option} --no-deps celery==5.5.3 && uv pip install click-plugins click-didyoumean click-repl"
    )
    assert words in shop.run("celeriac -A shop doctor", succeeds=False)
