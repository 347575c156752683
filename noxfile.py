"""The environments beside .venv, and the tests that run in them.

Each nox session has an environment of its own name in .venvs/, where tests and benchmarks look for it. The Makefile
calls the sessions, and `.venv/bin/nox --list` describes them. Arguments after `--` go to pytest, in place of the
session's own selection of tests:

    .venv/bin/nox -s interpreters-3.13 -- tests/unit/core -k retry
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Collection
from contextlib import suppress
from functools import cache
from pathlib import Path

import nox
from nox.command import CommandFailed
from python_discovery import get_interpreter

ENVIRONMENTS = Path(".venvs")
DEV_CONSTRAINTS = "constraints/dev.txt"
PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")

PYPROJECT = nox.project.load_toml("pyproject.toml")
PYTHONS = nox.project.python_versions(PYPROJECT)
EXTRAS: dict[str, list[str]] = PYPROJECT["project"]["optional-dependencies"]
OWN_PYTHON = sysconfig.get_python_version()

PYPY = "pypy>=3.11"
# These have versions of their own on PyPy.
UNPINNED_ON_PYPY = {"msgspec", "hypothesis", "cryptography", "pydantic", "pydantic-core", "backports-zstd"}

PYTEST = ("python", "-m", "pytest", "-q")
IN_PARALLEL = ("-n", os.environ.get("JOBS", "2"), "--dist", "loadfile")
# Cache files of different interpreters must not meet in one folder.
NO_CACHE = ("-p", "no:cacheprovider")

TEST_REQUIREMENTS = ("-e", ".", "-e", "./conformance", "--group", "test")
INTERPRETER_TESTS = (
    "tests/unit",
    "tests/property",
    "tests/golden",
    "tests/conformance/test_memory.py",
    "tests/conformance/test_sqlite.py",
    "tests/integration/worker/test_portability.py",
    "tests/arch/test_foreign_names.py",
    "tests/arch/test_reference_pages.py",
)

MAIN_EXTRAS = ("amqp", "redis", "postgresql", "mysql", "django", "flask", "pydantic", "web")
MAIN_TESTS = (
    "tests/lowest/test_stores.py",
    "tests/integration/adapters/sql/test_django.py::test_a_task_runs_only_if_the_transaction_that_sent_it_commits",
    "tests/integration/contrib/test_flask.py::test_a_task_from_a_view_runs_in_an_application_context_of_its_own",
    "tests/integration/core/wire/test_annotations.py",
    "tests/integration/console/test_api.py::test_a_tasks_page_has_its_attempts_with_tracebacks",
    "tests/integration/console/test_metrics.py::test_busy_slots_are_given_for_each_pool_and_a_workers_counters_start_at_0",
    "tests/integration/web/test_streams.py::test_values_arrive_while_the_task_runs",
)
# The minimums of these conflict with those above. `sqlalchemy` allows an older SQLAlchemy than `postgresql` does, and
# the lowest FastAPI needs an older Starlette than `web` allows.
OVERLAID_EXTRAS = ("sqlalchemy", "fastapi", "depends")
OVERLAID_TESTS = (
    "tests/lowest/test_stores.py::test_a_sql_database_runs_tasks",
    "tests/integration/contrib/test_async_frameworks.py::test_fastapi_awaits_results_reports_errors_and_sends_at_shutdown",
    "tests/unit/contrib/test_depends.py",
)
# What is installed in place of a minimum that no longer works by itself.
SUBSTITUTES = {
    "couchbase==4.1": ["couchbase==4.1.9"],  # earlier ones have no wheels, or need OpenSSL 1.1
    "pyramid==2": ["pyramid==2", "setuptools<80"],  # it imports pkg_resources
}
# Each of these libraries requires one exact version of its part.
COMPILED_PARTS = {"psycopg": "psycopg-binary", "pydantic": "pydantic-core"}

nox.options.envdir = ENVIRONMENTS
nox.options.default_venv_backend = "uv|virtualenv"
nox.options.reuse_venv = "yes"
nox.options.download_python = "never"
nox.options.sessions = []


# ---------------------------------------------------------------- peers


@nox.session
def celery(session: nox.Session) -> None:
    """Install real Celery, which the tests talk to and compare with."""
    _install_or_leave_out(session, "-r", "tests/interop/requirements.txt", constraints="constraints/celery.txt")


@nox.session
def shim(session: nox.Session) -> None:
    """Install the compatibility package, with which `import celery` is Celeriac."""
    requirements = ("-e", ".", "-e", "./shim[redis]", "-r", "tests/shim/requirements.txt")
    _install_or_leave_out(session, *requirements, constraints="constraints/shim.txt")


# ---------------------------------------------------------------- further brokers and result stores


@nox.session(requires=["adapters-celery"])
def adapters(session: nox.Session) -> None:
    """Test the further brokers and result stores, with the packages of .venv and the large drivers."""
    _install(session, "-r", "tests/adapters/requirements.txt")

    (site_packages,) = Path(session.virtualenv.location).glob("lib/*/site-packages")
    dev_packages = sysconfig.get_path("purelib")
    (site_packages / "project.pth").write_text(f"import site; site.addsitedir({dev_packages!r})\n")

    tests = session.posargs or ["tests/adapters"]
    session.run(*PYTEST, *IN_PARALLEL, "-m", "", *tests)


@nox.session(name="adapters-celery")
def adapters_celery(session: nox.Session) -> None:
    """Install real Celery with its drivers for the further brokers and result stores."""
    _install(session, "-r", "tests/adapters/celery-requirements.txt", constraints="constraints/adapters-celery.txt")


# ---------------------------------------------------------------- other versions of CPython


@nox.session(python=PYTHONS, requires=["find-python(version='{python}')"])
def interpreters(session: nox.Session) -> None:
    """Run the unit tests, the conformance tests that need no server, and a few real workers."""
    if session.python == OWN_PYTHON:
        session.skip("`make test-all` covers the version of .venv")

    _install(session, *TEST_REQUIREMENTS)

    tests = session.posargs or INTERPRETER_TESTS
    session.run(*PYTEST, *IN_PARALLEL, *NO_CACHE, *tests)


@nox.session(name="find-python", python=False)
@nox.parametrize("version", PYTHONS)
def find_python(session: nox.Session, version: str) -> None:
    """Fetch a Python from conda-forge, unless the PATH or pyenv has it."""
    # By itself, nox finds only the versions that pyenv has activated.
    for folder in Path.home().glob(f".pyenv/versions/{version}.*/bin"):
        _add_to_path(folder)

    prefix = ENVIRONMENTS.absolute() / f"conda{version}"
    _add_to_path(prefix / "bin")
    if get_interpreter(version) is not None:
        return

    try:
        options = ("--yes", "--quiet", "--prefix", prefix, "--channel", "conda-forge")
        session.run_install("micromamba", "create", *options, f"python={version}")
    except CommandFailed:
        session.skip(f"micromamba is missing, or could not fetch Python {version}")


# ---------------------------------------------------------------- the lowest declared versions


@nox.session(python=PYTHONS[0], requires=["find-python(version='{python}')"])
def lowest(session: nox.Session) -> None:
    """Run the unit tests with the lowest versions of the core dependencies, hiredis and pika."""
    # The pinned tools may need newer versions of those.
    _install(session, *TEST_REQUIREMENTS, *_lowest_core(), *_lowest_of("amqp", "redis"), constraints=os.devnull)

    further_tests = ("tests/conformance/test_redis.py", "tests/integration/cli/test_cli.py")
    tests = session.posargs or (*INTERPRETER_TESTS, *further_tests)
    session.run(*PYTEST, *IN_PARALLEL, *NO_CACHE, *tests)


@nox.session(name="lowest-main", python=PYTHONS[0], requires=["find-python(version='{python}')"])
def lowest_main(session: nox.Session) -> None:
    """Send and run tasks with the lowest versions of the main drivers, the frameworks and the console's libraries."""
    pins = [*_lowest_core(), *_lowest_of(*MAIN_EXTRAS)]
    requirements = ("-e", ".", "-e", "./conformance", "-r", "tests/lowest/requirements.txt")
    _install(session, *requirements, *pins, constraints=_constraints_beside(session, pins))

    # SQLAlchemy 1.4 cannot use psycopg 3.
    overlay_pins = [*_lowest_of(*OVERLAID_EXTRAS), "psycopg2-binary==2.9.10"]
    constraints = _constraints_beside(session, [*overlay_pins, "starlette"])
    overlay = _install_overlay(session, "older", *overlay_pins, constraints=constraints)

    # Old libraries warn of what their own dependencies have deprecated since.
    pytest = (*PYTEST, *NO_CACHE, "-W", "ignore::DeprecationWarning")
    session.run(*pytest, *(session.posargs or MAIN_TESTS))
    session.run(*pytest, *(session.posargs or OVERLAID_TESTS), env={"PYTHONPATH": str(overlay)})


# Pydantic AI needs Python 3.11.
@nox.session(name="lowest-extras", python="3.11", requires=["find-python(version='{python}')"])
def lowest_extras(session: nox.Session) -> None:
    """Import and configure each further extra with the lowest versions of its libraries."""
    _install(session, "-e", ".")

    for extra in EXTRAS:
        pins = _lowest_of(extra)
        if pins and extra not in (*MAIN_EXTRAS, *OVERLAID_EXTRAS):
            _install_overlay(session, extra, *pins, constraints=os.devnull)

    tests = session.posargs or ["tests/lowest/test_extras.py"]
    session.run(sys.executable, "-m", "pytest", "-q", *tests, external=True)


def _lowest_core() -> list[str]:
    """Return the core dependencies, pinned to their minimums."""
    return [requirement.replace(">=", "==", 1) for requirement in PYPROJECT["project"]["dependencies"]]


def _lowest_of(*extras: str) -> list[str]:
    """Return the libraries of these extras, pinned to their minimums: ``pika==1.3`` for ``pika>=1.3``."""
    requirements = [requirement for extra in extras for requirement in EXTRAS[extra]]
    pins = [each.replace(">=", "==", 1) for each in requirements if not each.startswith("celeriac[")]
    return [installed for pin in pins for installed in SUBSTITUTES.get(pin, [pin])]


def _constraints_beside(session: nox.Session, pins: Collection[str]) -> str:
    """Return a file with the pins of .venv for all libraries but these, so that a new release changes no verdict."""
    names = {re.split(r"[\[=;]", pin)[0] for pin in pins}  # "psycopg" for "psycopg[binary]==3.1.18"
    compiled_parts = {part for name, part in COMPILED_PARTS.items() if name in names}
    return _constraints_without(session, DEV_CONSTRAINTS, names | compiled_parts)


# ---------------------------------------------------------------- PyPy


@nox.session(python=PYPY, requires=["find-pypy", "pypy-shim"])
def pypy(session: nox.Session) -> None:
    """Run real workers, the portable tests and the unit tests on PyPy."""
    requirements = ("-e", "./conformance", "-r", "tests/pypy/requirements.txt")
    _install_on_pypy(session, *requirements, constraints=DEV_CONSTRAINTS)

    # A test that exceeds its limit ends its process, with the stacks of all threads.
    limit = ("--timeout", os.environ.get("PYPY_TEST_LIMIT_S", "180"))
    pytest = (*PYTEST, *NO_CACHE, *limit)
    if session.posargs:
        session.run(*pytest, *session.posargs)
        return

    # These tests run on CPython, and start their workers on PyPy.
    session.run(sys.executable, "-m", "pytest", "-q", *limit, "tests/pypy", external=True)

    # The tests of pools run alone, because they fork the test process hundreds of times.
    session.run(*pytest, "tests/portable")
    session.run(*pytest, *IN_PARALLEL, "tests/golden", "tests/unit", "--ignore", "tests/unit/core/pools")
    session.run(*pytest, "tests/unit/core/pools")


@nox.session(name="pypy-shim", python=PYPY, requires=["find-pypy"])
def pypy_shim(session: nox.Session) -> None:
    """Install the compatibility package on PyPy."""
    _install_on_pypy(session, "-e", "./shim", constraints="constraints/shim.txt")


@nox.session(name="pypy-celery", python=PYPY, requires=["find-pypy"])
def pypy_celery(session: nox.Session) -> None:
    """Install real Celery on PyPy, for bench/pypy.py."""
    _install(session, "celery[redis]", constraints="constraints/celery.txt")


@nox.session(name="find-pypy", python=False)
def find_pypy(session: nox.Session) -> None:
    """Fetch PyPy from Debian, unless the PATH has it."""
    output = session.run_install("scripts/find-pypy", silent=True, stderr=None)
    if isinstance(output, str):
        _add_to_path(Path(output.strip()).parent)


# ---------------------------------------------------------------- installing


def _add_to_path(folder: Path) -> None:
    """Let nox find the interpreters in this folder for the sessions that follow."""
    os.environ["PATH"] += f"{os.pathsep}{folder}"


def _install_on_pypy(session: nox.Session, *requirements: str, constraints: str) -> None:
    """Install Celeriac, its substitute for msgspec and the requirements, with the pins that apply to PyPy."""
    pypy_constraints = _constraints_without(session, constraints, UNPINNED_ON_PYPY)
    _install(session, "-e", "./pypy", "-e", ".", *requirements, constraints=pypy_constraints)


def _constraints_without(session: nox.Session, constraints: str, names: Collection[str]) -> str:
    """Copy a file of pins into the environment without those of some libraries, and return the path of the copy."""
    pins = Path(constraints).read_text().splitlines(keepends=True)
    copy = Path(session.virtualenv.location, "constraints.txt")
    copy.write_text("".join(pin for pin in pins if pin.partition("==")[0] not in names))
    return str(copy)


def _install_or_leave_out(session: nox.Session, *requirements: str, constraints: str) -> None:
    """Install the requirements. A failure only skips the session, unless CELERIAC_REQUIRE_SERVERS is 1."""
    try:
        _install(session, *requirements, constraints=constraints)
    except CommandFailed:
        # Tests take an environment that exists for a complete one.
        was_installed = _stamp(session).exists()
        if not was_installed:
            shutil.rmtree(session.virtualenv.location)

        is_required = os.environ.get("CELERIAC_REQUIRE_SERVERS") == "1"
        if is_required:
            raise
        if was_installed:
            session.skip("it could not be brought up to date; its tests use what was installed before")
        session.skip("it could not be installed, so its tests are left out")


def _install(session: nox.Session, *requirements: str, constraints: str = DEV_CONSTRAINTS) -> None:
    """Install the requirements in their pinned versions. If nothing has changed, this needs no network."""
    arguments = ("--constraint", constraints, "--build-constraint", DEV_CONSTRAINTS, "pip", *requirements)
    stamp = _stamp(session)
    digest = _digest(arguments)
    is_current = stamp.exists() and stamp.read_text() == digest
    if is_current:
        return

    has_run = _run_installer(session, arguments)
    if has_run:
        stamp.write_text(digest)


def _install_overlay(session: nox.Session, name: str, *requirements: str, constraints: str) -> Path:
    """Install the requirements into a folder of their own. On the PYTHONPATH, it hides the environment's versions."""
    folder = Path(session.virtualenv.location, "overlays", name).absolute()
    arguments = ("--target", str(folder), "--constraint", constraints, *requirements)
    stamp = folder / ".installed"
    digest = _digest(arguments)
    is_current = stamp.exists() and stamp.read_text() == digest
    if is_current:
        return folder

    # pip would leave the files of other versions in the folder.
    shutil.rmtree(folder, ignore_errors=True)
    has_run = _run_installer(session, arguments)
    if has_run:
        stamp.write_text(digest)
    return folder


def _run_installer(session: nox.Session, arguments: tuple[str, ...]) -> bool:
    """Install with uv or else with pip, as .ci/install does for .venv. Return False under nox's --no-install."""
    can_use_uv = session.venv_backend == "uv" and not _pip_has_own_index()
    if can_use_uv:
        # pip may still succeed, with a proxy or a certificate from its configuration.
        with suppress(CommandFailed):
            output = session.run_install("uv", "pip", "install", "--link-mode", "copy", *arguments, silent=True)
            return output is not None

    pip_install = (*PIP, "--python", session.virtualenv.location, "install", "--quiet", "--no-compile")
    output = session.run_install(*pip_install, *arguments, silent=True, external=True)
    return output is not None


@cache
def _pip_has_own_index() -> bool:
    """Return whether pip's configuration, which uv does not read, replaces the default index."""
    settings = subprocess.check_output([*PIP, "config", "list"], text=True)
    return ".index-url=" in settings or ".no-index=" in settings


def _stamp(session: nox.Session) -> Path:
    """Return the file that holds the digest of the last installation that succeeded."""
    return Path(session.virtualenv.location, ".installed")


def _digest(arguments: tuple[str, ...]) -> str:
    """Hash an installer's arguments, with the files that they name and the metadata of the projects that they name."""
    digest = hashlib.sha256(repr(arguments).encode())
    for argument in arguments:
        without_extras = Path(argument.partition("[")[0])
        for path in (without_extras, without_extras / "pyproject.toml"):
            if path.is_file():
                digest.update(path.read_bytes())

    return digest.hexdigest()
