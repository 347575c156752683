"""Decorators that supply arguments, from wrapt, dependency-injector and dishka, in front of keys and models."""

import subprocess

import pytest

from ecosystem.conftest import install_with_shim
from support.workers import Worker

JOBS = """
import asyncio, dataclasses, inspect
from typing import Annotated

import dishka, wrapt
from dependency_injector import containers, providers, wiring
from dishka.integrations.base import wrap_injection
from LIBRARY import Celery

app = Celery("jobs", broker="sqlite:///store.db", backend="sqlite:///store.db")

@dataclasses.dataclass
class Mailer:
    pass

class Container(containers.DeclarativeContainer):
    mailer = providers.Factory(Mailer)

provider = dishka.Provider(scope=dishka.Scope.APP)
provider.provide(Mailer)
container = dishka.make_container(provider)

@wrapt.decorator
def with_mailer(function, instance, args, kwargs):
    return function(Mailer(), *args, **kwargs)

def with_dishka(function):
    return wrap_injection(func=function, container_getter=lambda *_: container, remove_depends=True)

unique = app.task(unique_for=60, unique_by="user", typing=False)

@unique
@with_mailer
def by_wrapt(mailer: Mailer, user, channel="mail"):
    return f"{mailer} {user} {channel}"

@unique
@wiring.inject
def by_injector(user, channel="mail", mailer: Mailer = wiring.Provide[Container.mailer]):
    return f"{mailer} {user} {channel}"

@unique
@with_dishka
def by_dishka(user, channel, mailer: dishka.FromDishka[Mailer]):
    return f"{mailer} {user} {channel}"

@app.task
@with_mailer
def first(mailer: Mailer, payload):
    return payload

@app.task
@wiring.inject
def last(payload, mailer: Annotated[Mailer, wiring.Provide[Container.mailer]]):
    return payload

@app.task
@wrapt.decorator(lambda function, instance, args, kwargs: asyncio.run(function(*args, **kwargs)))
async def blocking(payload):
    return payload

@app.task
@wrapt.decorator(lambda function, instance, args, kwargs: function(*args, **kwargs))
async def traced(payload):
    return payload

Container().wire(modules=[__name__])
"""

CLIENT = """
from jobs import *

for task in (by_wrapt, by_injector, by_dishka):
    for user in ("ann", "bob"):
        try:
            result = task.delay(user, "sms")
        except TypeError as error:
            assert task is by_wrapt and "by keyword" in str(error), error
            result = task.delay(user=user, channel="sms")
        assert result.get(60) == f"Mailer() {user} sms"
        assert task.delay(user=user, channel="fax").id == result.id
for task in (first, last, blocking, traced) if "LIBRARY" == "celery" else (traced,):
    assert task.delay({"id": 7}).get(60) == {"id": 7}
"""


@pytest.mark.parametrize("library", ["celeriac", "celery"])
def test_no_call_is_dropped_or_converted_wrongly(library, tmp_path, request):
    python = install_with_shim("decorators", "wrapt", "dependency-injector", "dishka")
    (tmp_path / "jobs.py").write_text(JOBS.replace("LIBRARY", library))
    worker = Worker(tmp_path, "-c", "1", program=(str(python.with_name(library)), "-A", "jobs"), python=python)
    request.addfinalizer(worker.kill_all)
    command = [python, "-c", CLIENT.replace("LIBRARY", library)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr + worker.output()
