"""The public names of Celery's modules that Celeriac has no use for: constants, aliases and placeholders."""

import json
from pathlib import Path

import pytest

from shim.conftest import PYTHON
from shim.test_names import say
from support.paths import celery_python
from support.processes import run_python

pytestmark = pytest.mark.slow

LIST_NAMES = """
import json
from celery._defined import MODULES
print(json.dumps({module: [names.listed(), [*names.constants], dict(names.aliases)] for module, names in MODULES.items()}))
"""
DESCRIBE_NAMES = """
import importlib.util, json, pkgutil, sys, typing

def describe(value):
    if isinstance(value, (set, frozenset, dict)):
        items = value.items() if isinstance(value, dict) else value
        return [type(value).__name__, sorted(map(repr, items))]
    if typing.get_origin(value):
        return [repr(typing.get_origin(one) or one) for one in typing.get_args(value)]
    if hasattr(value, "callback"):
        return f"the command {value.name}"
    return "id(None)" if value == id(None) else repr(value)

facts = {}
for path, (listed, constants, aliases) in json.loads(sys.argv[1]).items():
    module = importlib.import_module(path)
    exported = {}
    exec(f"from {path} import *", exported)
    for name in listed:
        value = getattr(module, name)
        facts[f"{path}.{name} is exported"] = name in exported
        if name in constants:
            facts[f"{path}.{name}"] = describe(value)
        if name in aliases:
            facts[f"{path}.{name} is {aliases[name]}"] = value == pkgutil.resolve_name(aliases[name])

# This value depends on a package that only one of the environments may have.
exits = (pkgutil.resolve_name("greenlet:GreenletExit"),) if importlib.util.find_spec("greenlet") else ()
facts["celery.bootsteps.IGNORE_ERRORS"] = sys.modules["celery.bootsteps"].IGNORE_ERRORS == exits
print(json.dumps(facts))
"""


@pytest.fixture
def pythons() -> tuple[Path, Path]:
    """The interpreters with real Celery, and with the shim."""
    python = celery_python()
    if python is None:
        pytest.skip("real Celery is not installed; run `make peers`")
    return python, PYTHON


def output_of(python: Path, folder: Path, program: str, *arguments: str) -> str:
    done = run_python(["-c", program, *arguments], cwd=folder, python=python)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_constants_aliases_and_exports_are_those_of_celery(pythons, tmp_path):
    (table,) = say(LIST_NAMES)
    real, shim = (json.loads(output_of(python, tmp_path, DESCRIBE_NAMES, table)) for python in pythons)

    assert real["celery.worker.state.REVOKES_MAX"] == "50000"
    assert real["celery.exceptions.RetryTaskError is celery.exceptions:Retry"]
    assert real["celery.platforms.DaemonContext is exported"]
    assert shim == real


def test_no_listed_name_is_defined_by_its_module_and_each_placeholder_raises_advice():
    program = """
import importlib
from celery._defined import MODULES
from celery._refused import advice
for path, names in MODULES.items():
    module = importlib.import_module(path)
    assert not vars(module).keys() & names.listed(), path
    assert bool(names.advice) == bool(names.placeholders), path
    for name in names.placeholders.split():
        try:
            getattr(module, name)()
        except NotImplementedError as error:
            print(str(error).endswith(names.advice) and advice(f"{path}.{name}") == names.advice)
        else:
            print(path, name)
"""
    assert set(say(program)) == {"True"}


def test_a_placeholder_can_be_named_and_any_use_of_it_raises_its_advice():
    table = {
        "def stop(context: DaemonContext | None, others: list[DaemonContext], old: Optional[DaemonContext]): ...": "fine",
        "assert not isinstance(1, DaemonContext) and not issubclass(int, DaemonContext)": "fine",
        "with suppress(KeyError):\n try: {}[1]\n except DaemonContext: assert False": "fine",
        "assert pickle.loads(pickle.dumps(DaemonContext)) is copy.deepcopy(DaemonContext) is DaemonContext": "fine",
        "with mock.patch('celery.platforms.DaemonContext') as fake: assert platforms.DaemonContext is fake": "fine",
        "with mock.patch('celery.bin.worker.detach', autospec=True) as fake: fake('celery', [])": "fine",
        "assert platforms.DaemonContext is DaemonContext and not hasattr(DaemonContext, 'open')": "fine",
        "assert 'use detached()' in str(DaemonContext)": "fine",
        "functools.wraps(DaemonContext)(lambda: 1)()": "fine",  # New Relic 14.1 wraps `process_initializer` so
        "assert not isinstance(KeyError(), DaemonContext)": "fine",
        "isinstance(suppress(), DaemonContext)": "NotImplementedError True",
        "issubclass(suppress, DaemonContext)": "NotImplementedError True",
        "DaemonContext(workdir='/')": "NotImplementedError True",
        "class Own(DaemonContext): ...": "NotImplementedError True",
        "class Own(abc.ABC, DaemonContext): ...": "NotImplementedError True",
        "raise DaemonContext": "NotImplementedError True",
        "DaemonContext['key']": "NotImplementedError True",
        "[*DaemonContext]": "NotImplementedError True",
        "platforms.PIDLOCKED % 1": "NotImplementedError True",
        "platforms.PIDLOCKED.format(1)": "AttributeError True",
        "DaemonContext.open": "AttributeError True",
        "DaemonContext.open = print": "AttributeError True",
    }
    program = f"""
import abc, copy, functools, pickle
from contextlib import suppress
from typing import Optional
from unittest import mock
from celery import platforms
from celery.platforms import DaemonContext
for line in {[*table]!r}:
    try:
        exec(line)
        print("fine")
    except Exception as exc:
        print(type(exc).__name__, "Celeriac does not provide it; use detached()" in str(exc))
"""
    assert dict(zip(table, say(program), strict=True)) == table


def test_the_list_is_not_loaded_by_a_program_that_needs_none_of_its_names():
    program = """
import sys
from celery import Celery
from celery.exceptions import Retry
from celery.schedules import crontab
Celery().task(lambda: 1).apply()
print("celery._defined" in sys.modules)
from celery.exceptions import RetryTaskError
print("celery._defined" in sys.modules)
"""
    assert say(program) == ["False", "True"]


def test_functions_of_modules_take_their_arguments_by_celerys_names(pythons, tmp_path):
    (tmp_path / "shop.py").write_text("from celery import Celery\napp = Celery('shop')")
    program = """
import io, os
from celery import states
from celery.app.utils import find_app
from celery.bin.base import handle_preload_options
from celery.fixups.django import fixup
from celery.result import result_from_tuple
from celery.utils.debug import cry
app = find_app(app="shop")
print(app.main, result_from_tuple(r=(("id", None), None), app=app).id, states.precedence(state="FAILURE"))
print(callable(handle_preload_options(f=lambda ctx: 1)))
out = io.StringIO()
print(cry(out=out, sepchr="~", seplen=7) == out.getvalue(), "~~~~~~~" in out.getvalue().splitlines())
os.environ["SHOP_SETTINGS"] = "shop"
print(fixup(app, env="NOT_SET"), type(fixup(app, env="SHOP_SETTINGS")).__name__)
"""
    expected = ["shop id 1", "True", "True True", "None DjangoFixup"]
    assert [output_of(python, tmp_path, program).splitlines() for python in pythons] == [expected] * 2
