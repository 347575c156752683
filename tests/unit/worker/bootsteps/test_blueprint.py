"""The order of bootsteps, and what is refused before a worker starts."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from celeriac import Celeriac
from celeriac.bootsteps import TERMINATE, Blueprint, StartStopStep, Step
from celeriac.exceptions import ImproperlyConfigured
from celeriac.testing import start_worker


class Service:
    def __init__(self, calls):
        self.start, self.stop = (lambda: calls.append("start")), (lambda: calls.append("stop"))


class Cache(StartStopStep):
    def create(self, parent):
        return Service(parent.calls)


class Hen(Step):
    requires = f"{__name__}:Egg"


class Egg(Step):
    requires = (Hen,)


class Raising(Step):
    def __init__(self, parent, **options):
        raise KeyError("region")


@pytest.mark.parametrize("terminate", [False, True])
def test_a_bootstep_starts_and_stops_the_object_that_it_creates_once(terminate):
    parent = SimpleNamespace(steps=[], calls=[])
    blueprint = Blueprint([Cache]).apply(parent)
    blueprint.start(parent)
    for _ in range(2):
        blueprint.stop(parent, terminate=terminate)
    assert (parent.calls, blueprint.state) == (["start", "stop"], TERMINATE)


@pytest.mark.parametrize(
    ("step", "said"),
    [
        (Hen, r"wait for each other: (Hen -> Egg -> Hen|Egg -> Hen -> Egg); remove one from `requires`"),
        ("nowhere:Step", "'nowhere:Step' cannot be imported"),
        ("celery.worker.components:Timmer", "cannot be imported"),
        (Service, "is not a bootstep; give a subclass of bootsteps.Step"),
        (Raising, r"Raising raised KeyError\('region'\) in __init__"),
    ],
)
def test_a_worker_refuses_an_invalid_bootstep(step, said):
    with Celeriac(broker="memory://steps", set_as_current=False) as app:
        app.steps["consumer"].add(step)
        with pytest.raises(ImproperlyConfigured, match=said), start_worker(app):
            pass


@pytest.mark.parametrize(("given", "said"), [("nowhere:Request", "cannot be imported"), (dict, "must be a subclass")])
def test_a_worker_refuses_an_invalid_request_class(given, said):
    with Celeriac(broker="memory://steps", set_as_current=False) as app:
        app.task(name="odd", Request=given)(print)
        with pytest.raises(ImproperlyConfigured, match=f"task odd: Request=.* {said}"), start_worker(app):
            pass
