"""A value that fits its annotation arrives as it was sent: each type in each position, through a worker."""

import enum
from collections import Counter, deque
from dataclasses import dataclass, make_dataclass
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from queue import SimpleQueue
from typing import Literal, NamedTuple
from uuid import UUID, uuid4

import pydantic
import pytest

from celeriac import Celeriac, chord, durable, group
from celeriac.testing import Sandbox, start_worker
from support.waiting import limit_s

pytestmark = pytest.mark.slow


class Color(enum.Enum):
    RED = "red"


class Plan(str, enum.Enum):
    PRO = "pro"


class Level(enum.IntEnum):
    HIGH = 2


class Pair(NamedTuple):
    x: int
    color: Color


@dataclass
class Card:
    number: str


@dataclass
class Cash:
    cents: int


class Patch(pydantic.BaseModel):
    title: str | None = None
    owner: str | None = None
    id: UUID = pydantic.Field(default_factory=uuid4)
    parts: dict[int, list["Patch"]] = pydantic.Field({}, alias="Parts")


class ClosedPatch(pydantic.BaseModel, extra="forbid"):
    title: str | None = None
    tags: list[str] = pydantic.Field(default_factory=list, alias="Tags")
    inner: Patch | None = None


class NotNullPatch(Patch):
    title: str = None


TYPES = {
    "datetime": (datetime, datetime(2030, 1, 2, tzinfo=timezone.utc)),
    "date": (date, date(2030, 1, 2)),
    "timedelta": (timedelta, timedelta(hours=1)),
    "Decimal": (Decimal, Decimal("1.50")),
    "UUID": (UUID, UUID(int=7)),
    "bytes": (bytes, b"abc"),
    "Path": (Path, Path("a/b")),
    "Enum": (Color, Color.RED),
    "str Enum": (Plan, Plan.PRO),
    "IntEnum": (Level, Level.HIGH),
    "Literal": (Literal[Plan.PRO], Plan.PRO),
    "tuple": (tuple[int, int], (1, 2)),
    "NamedTuple": (Pair, Pair(1, Color.RED)),
    "set": (set[int], {1}),
    "frozenset": (frozenset[tuple[int, Color]], frozenset({(1, Color.RED)})),
    "deque": (deque[int], deque([1])),
    "Counter": (Counter[int], Counter([7])),
    "int keys": (dict[int, str], {1: "a"}),
    "UUID keys": (dict[UUID, int], {UUID(int=7): 1}),
    "Enum keys": (dict[Color, date], {Color.RED: date(2030, 1, 2)}),
    "dataclass": (Card, Card("4")),
    "dataclasses": (dict[int, Card], {1: Card("4")}),
    "optional": (Card | None, Card("4")),
    "union": (Card | Cash, Cash(5)),
    "pydantic": (Patch, Patch(title="new", Parts={1: [Patch(owner=None)]})),
    "no extra keys": (ClosedPatch, ClosedPatch(inner=Patch(owner=None))),
    "invalid default": (NotNullPatch, NotNullPatch(owner=None)),
    "mixed union": (Card | Patch, Patch(owner=None)),
}
IN_CI = ("Enum", "int keys", "union", "pydantic", "no extra keys")


class Positions:
    """The tasks for one type. Each public method sends the value in one way, and returns what has arrived."""

    def __init__(self, app, name, hint, value):
        self._app = app
        self._value = value
        self._arrivals = arrivals = SimpleQueue()
        self._dataclass = make_dataclass("Box", [("x", hint)])
        self._model = pydantic.create_model("Box", x=(hint, ...))

        def task(label, function, hints, **options):
            function.__annotations__ = hints
            return app.task(name=f"{name}.{label}", **options)(function)

        def give() -> hint:
            return value

        def again(task, x=None):
            if not task.request.retries:
                raise task.retry((value,), countdown=0)
            arrivals.put(x)

        self._give = app.task(name=f"{name}.give")(give)
        self._take = task("take", lambda x: arrivals.put(x), {"x": hint})  # noqa: PLW0108 - it gets annotations
        self._second = task("second", lambda _, x: arrivals.put(x), {"x": hint})
        self._first_of = task("first_of", lambda xs: arrivals.put(xs[0]), {"xs": list[hint]})
        self._unbox = task("unbox", lambda box: arrivals.put(box.x), {"box": self._dataclass})
        self._unwrap = task("unwrap", lambda box: arrivals.put(box.x), {"box": self._model})
        self._validate = task("validate", lambda _, x: arrivals.put(x), {"x": hint}, pydantic=True)
        self._handle = task("handle", lambda _request, _error, _traceback, x: arrivals.put(x), {"x": hint})
        self._echo = task("echo", lambda x: x, {"x": hint, "return": hint})
        self._fail = task("fail", lambda: 1 / 0, {})
        self._again = task("again", again, {"x": hint}, bind=True)
        self._replace = task(
            "replace", lambda task: task.replace(group(self._give.s() | self._echo.si(value))), {}, bind=True
        )
        self._step = task("step", lambda: arrivals.put(durable.step("give", give)), {}, durable=True)
        self._call = task("call", lambda: arrivals.put(durable.call("give", self._give.s())), {}, durable=True)

    def _after(self, result):
        result.get(timeout=limit_s(10))
        return self._arrivals.get(timeout=limit_s(10))

    def argument(self):
        return self._after(self._take.delay(self._value))

    def by_name(self):
        return self._after(self._app.send_task(self._take.name, kwargs={"x": self._value}))

    def with_pydantic_option(self):
        return self._after(self._validate.delay(None, self._value))

    def in_dataclass(self):
        return self._after(self._unbox.delay(self._dataclass(self._value)))

    def in_pydantic(self):
        return self._after(self._unwrap.delay(self._model(x=self._value)))

    def next_step(self):
        return self._after((self._give.s() | self._take.s()).delay())

    def later_argument(self):
        return self._after((self._give.s() | self._second.s(self._value)).delay())

    def callback(self):
        return self._after(self._give.apply_async(link=self._second.s(self._value)))

    def sent_errback(self):
        self._fail.apply_async(link_error=self._take.si(self._value))
        return self._arrivals.get(timeout=limit_s(10))

    def errback_in_place(self):
        self._fail.apply_async(link_error=self._handle.s(self._value))
        return self._arrivals.get(timeout=limit_s(10))

    def chord_body(self):
        return self._after(chord([self._give.s()], self._first_of.s()).delay())

    def through_map(self):
        return self._after((self._give.s() | self._echo.map([self._value]) | self._first_of.s()).delay())

    def chunk_item(self):
        return self._after(self._take.chunks([(self._value,)], 1).delay())

    def retry(self):
        return self._after(self._again.delay())

    def replacement(self):
        return self._after((self._replace.s() | self._first_of.s()).delay())

    def stored_schedule(self):
        self._app.schedules.add(self._take.name, self._take.s(self._value), 3600)
        return self._after(self._app.schedules.trigger(self._take.name))

    def result(self):
        return self._give.delay().get(timeout=limit_s(10))

    def chain_result(self):
        return (self._give.s() | self._echo.s()).delay().get(timeout=limit_s(10))

    def group_result(self):
        return group(self._give.s(), self._give.s()).delay().get(timeout=limit_s(10))[1]

    def durable_step(self):
        return self._after(self._step.delay())

    def durable_call(self):
        return self._after(self._call.delay())

    def eager_chord(self):
        return self._after(chord([self._give.s() | self._echo.s()], self._first_of.s()).apply())

    def eager_durable_call(self):
        return self._after(self._call.apply())


@pytest.fixture(scope="module")
def positions(tmp_path_factory):
    url = f"sqlite:///{tmp_path_factory.mktemp('annotations')}/tasks.db"
    with Celeriac("annotations", broker=url, set_as_current=False) as app:
        by_type = {name: Positions(app, name, *row) for name, row in TYPES.items()}
        with start_worker(app, perform_ping_check=False):
            yield by_type


@pytest.mark.parametrize("position", [name for name in vars(Positions) if not name.startswith("_")])
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in IN_CI else pytest.mark.proof) for name in TYPES]
)
def test_a_value_arrives_as_its_annotated_type(positions, name, position):
    _, sent = TYPES[name]
    received = getattr(positions[name], position)()
    assert (type(received), received) == (type(sent), sent)
    if isinstance(sent, pydantic.BaseModel):
        assert received.model_dump(exclude_unset=True) == sent.model_dump(exclude_unset=True)


@pytest.mark.never_rerun
@pytest.mark.parametrize("option", ["atomic", "durable"])
def test_a_result_that_was_recorded_before_a_crash_keeps_its_types(postgres_url, option):
    def give() -> tuple[Color, Patch]:
        return Color.RED, Patch(title="new")

    with Celeriac("crash", broker=postgres_url, set_as_current=False) as app, Sandbox(app) as sandbox:
        task = app.task(**{option: True})(give)
        sandbox.crash_at("after_body")
        color, patch = task.delay().get()
    assert (color, patch.model_fields_set) == (Color.RED, {"title"})
