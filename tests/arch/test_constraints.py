"""The development environments are pinned, and users' environments are not."""

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from support.paths import ROOT

tomllib = pytest.importorskip("tomllib")

PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
EXTRAS = PYPROJECT["project"]["optional-dependencies"]
CORE = PYPROJECT["project"]["dependencies"]
GROUPS = [line for group in PYPROJECT["dependency-groups"].values() for line in group if isinstance(line, str)]


def read(path):
    return [line for line in (ROOT / path).read_text().splitlines() if line and not line.startswith("#")]


def expand(lines):
    """Parse requirements, and replace our own extras with their contents."""
    for requirement in map(Requirement, lines):
        if requirement.name == "celeriac":
            yield from expand(line for extra in requirement.extras for line in EXTRAS[extra])
        else:
            yield requirement


ENVIRONMENTS = {
    "dev": [*CORE, *GROUPS, *read("tests/adapters/requirements.txt"), *read("tests/browser/requirements.txt")],
    "shim": [*CORE, *read("tests/shim/requirements.txt")],
    "celery": read("tests/interop/requirements.txt"),
    "adapters-celery": read("tests/adapters/celery-requirements.txt"),
}


@pytest.mark.parametrize("environment", ENVIRONMENTS)
def test_each_requirement_has_an_exact_version_without_an_address(environment):
    versions = {}
    for pin in map(Requirement, read(f"constraints/{environment}.txt")):
        (specifier,) = pin.specifier
        assert specifier.operator == "=="
        versions[pin.name] = specifier.version
    for requirement in expand(ENVIRONMENTS[environment]):
        name = canonicalize_name(requirement.name)
        advice = f"run: make upgrade ONLY={name}"
        assert name in versions, advice
        assert versions[name] in requirement.specifier, advice


def test_the_requirements_of_users_have_no_upper_bound():
    requirements = expand([*CORE, *(line for lines in EXTRAS.values() for line in lines)])
    assert {specifier.operator for requirement in requirements for specifier in requirement.specifier} == {">="}
