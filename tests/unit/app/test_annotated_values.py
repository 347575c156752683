"""The limits of conversion by annotation: what stays as it is, what is refused, and what other readers see."""

import enum
import marshal
from collections import OrderedDict
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path, PurePosixPath
from typing import Any, Literal
from uuid import UUID, uuid4

import pydantic
import pytest

from celeriac import chord, durable
from celeriac._core.limits.keys import key_of
from celeriac.exceptions import EncodeError
from celeriac.schedules.entries import InvalidEntry
from celeriac.serialization import register, register_type, unregister
from celeriac.testing import Sandbox


class Color(enum.Enum):
    RED = "red"


class Plan(str, enum.Enum):
    PRO = "pro"


@dataclass
class Paid:
    cents: int


@dataclass
class Refunded:
    cents: int


class Patch(pydantic.BaseModel):
    title: str = ""
    owner: str | None = None


PATCH = Patch(title="new")
PLAIN_PATCH = {"title": "new", "owner": None}


def echo_task(app, annotation, **options):
    """Return a task that takes and returns this annotation, and the list of what it has received."""
    received = []

    def echo(thing):
        received.append(thing)
        return thing

    echo.__annotations__ = {"thing": annotation, "return": annotation}
    return app.task(name="echo", **options)(echo), received


@pytest.mark.parametrize(
    ("annotation", "sent", "arrives"),
    [
        (Color, "blue", "blue"),
        (Color, None, None),
        (Color, "red", Color.RED),
        (tuple[int, int], (1, 2, 3), [1, 2, 3]),
        (dict[int, int], {"a": 1}, {"a": 1}),
        (datetime, "2030-01-02T03:04:05", "2030-01-02T03:04:05"),
        (timedelta, 5, 5),
        (Paid | Refunded, {"other": 1}, {"other": 1}),
        (Path | str, "a", "a"),
        (set[int] | list[int], [1, 1], [1, 1]),
        (dict[int, Any], {1: {2: Paid(3)}}, {1: {"2": {"cents": 3}}}),
        (tuple, (1, (2,)), (1, [2])),
        ("dict[int, set]", {1: {2}}, {1: {2}}),
    ],
    ids=repr,
)
def test_only_what_fits_the_annotation_is_converted(app, drain, annotation, sent, arrives):
    task, received = echo_task(app, annotation)
    result = task.delay(sent)
    drain(app)
    assert repr([*received, result.get(timeout=1)]) == repr([arrives, arrives])


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Paid | Refunded, Refunded(1)),
        (Path | str, Path("a")),
        (set[int] | list[int], {1}),
        (dict[int | str, int], {1: 2}),
        (dict[tuple[int, int], int], {(1, 2): 3}),
        (set, {(1, 2)}),
        (list[Color], {Color.RED}),
    ],
    ids=repr,
)
def test_a_value_that_cannot_arrive_is_an_error_at_its_sender(app, annotation, value):
    def give() -> annotation:
        return value

    task, _ = echo_task(app, annotation)
    producer = app.task(give)
    flow = app.task(name="flow", durable=True)(lambda: durable.step("give", give))
    with Sandbox(app) as sandbox:
        for signature in (task.s(value), producer.s() | task.si(value)):
            with pytest.raises(EncodeError):
                signature.delay()
        assert sandbox.sent == []
        for result in (producer.delay(), flow.delay()):
            with pytest.raises(EncodeError):
                result.get()


@pytest.mark.parametrize(
    ("annotation", "value", "plain"),
    [(Patch, PATCH, PLAIN_PATCH), (set[Color], {Color.RED}, ["red"]), (timedelta, timedelta(seconds=5), "PT5S")],
)
@pytest.mark.parametrize("serializer", ["json", "msgpack", "yaml"])
def test_a_reader_without_the_annotation_gets_plain_data(app, annotation, value, plain, serializer):
    app.conf.update(task_serializer=serializer, result_serializer=serializer, accept_content=[serializer])
    app.conf.result_compression = "gzip"
    task, _ = echo_task(app, annotation)
    received = []
    untyped = app.task(name="untyped")(lambda thing: received.insert(len(received), thing))
    with Sandbox(app) as sandbox:
        result = task.delay(value)
        sandbox.assert_sent(task, args=[value])
        assert (result.get(), app.AsyncResult(result.id).get()) == (value, plain)
        assert (task.AsyncResult(result.id).result, app.AsyncResult(result.id).result) == (value, plain)
        assert task.map([value]).delay().get() == [plain]
        (task.s(value) | untyped.s()).delay().get()
        chord([task.s(value)], untyped.s()).delay().get()
    assert received == [plain, [plain]]


def test_the_message_has_every_field_and_names_the_unset_ones(app):
    task, _ = echo_task(app, list[Patch])
    with Sandbox(app) as sandbox:
        task.delay([PATCH, Patch(**PLAIN_PATCH)])
        assert sandbox.sent[0].fields.args[0] == [{**PLAIN_PATCH, "__unset_fields__": ["owner"]}, PLAIN_PATCH]


@pytest.mark.parametrize("extra", ["forbid", "allow"])
def test_pydantic_alone_reads_a_model_that_does_not_ignore_extra_keys(app, extra):
    class Edit(Patch, extra=extra):
        kind: Literal["edit"] = "edit"
        id: UUID = pydantic.Field(default_factory=uuid4)
        untouched: Patch = pydantic.Field(default_factory=Patch)
        appended: list[int] = pydantic.Field(default_factory=list)

    edit = Edit(owner=None)
    edit.appended.append(1)
    task, _ = echo_task(app, Edit)
    with Sandbox(app) as sandbox:
        result = task.delay(edit)
        assert result.get().model_dump() == edit.model_dump()
        for data in (sandbox.sent[0].fields.args[0], app.AsyncResult(result.id).get()):
            assert data.keys() == {"owner", "kind", "id", "appended"}
            assert Edit.model_validate(data).model_dump() == edit.model_dump()


@pytest.mark.parametrize("options", [{}, {"pydantic": True}], ids=repr)
def test_a_validator_need_not_expect_the_default(app, options):
    class Stripped(Patch):
        @pydantic.field_validator("owner")
        @classmethod
        def strip(cls, owner):
            return owner.strip()

    task, received = echo_task(app, Stripped, **options)
    with Sandbox(app):
        task.delay(Stripped(title="new")).get()
    assert received[0].model_dump(exclude_unset=True) == {"title": "new"}


@pytest.mark.parametrize(
    ("extra", "options", "plain"),
    [
        ("ignore", {}, PLAIN_PATCH),
        ("ignore", {"durable": True}, PLAIN_PATCH),
        ("forbid", {"pydantic_dump_kwargs": {"exclude_unset": True}}, {"title": "new"}),
    ],
)
def test_the_pydantic_option_passes_unset_fields_on(app, extra, options, plain):
    class Edit(Patch, extra=extra):
        pass

    @app.task
    def save(edits: Edit | list[Edit]):
        return [*(edits[0] if isinstance(edits, list) else edits).model_fields_set]

    task, _ = echo_task(app, Edit, pydantic=True, **options)
    edit = Edit(title="new")
    with Sandbox(app):
        assert task.delay(edit).get() == plain
        assert (task.s(edit) | save.s()).delay().get() == ["title"]
        assert chord([task.s(edit)], save.s()).delay().get() == ["title"]


def test_a_direct_call_with_the_pydantic_option_leaves_the_callers_result_alone(app):
    task, _ = echo_task(app, Patch, pydantic=True)

    @app.task
    def outer() -> set[Color]:
        assert task(PATCH) == task.run(PATCH) == PLAIN_PATCH
        return {Color.RED}

    with Sandbox(app):
        assert outer.delay().get() == {Color.RED}


class Approve(pydantic.BaseModel, extra="forbid"):
    comment: str = ""


class Reject(pydantic.BaseModel, extra="forbid"):
    reason: str = ""


class Review(pydantic.BaseModel):
    decision: Approve | Reject


@pytest.mark.parametrize("options", [{}, {"pydantic": True}], ids=repr)
@pytest.mark.parametrize(("annotation", "value"), [(Approve | Reject, Reject()), (Review, Review(decision=Reject()))])
def test_defaults_are_sent_if_a_union_needs_them(app, annotation, value, options):
    task, received = echo_task(app, annotation, **options)
    wait = app.task(name="wait", durable=True)(lambda: repr(durable.wait_for("review", annotation)))
    with Sandbox(app):
        task.delay(value).get()
        result = wait.delay()
        result.notify("review", value)
        assert repr(received[0]) == result.get() == repr(value)


def test_a_key_may_name_a_default_that_its_model_omits(app):
    task, _ = echo_task(app, Reject, unique_for=60, unique_by="thing.reason", fair_by="thing.reason")
    with Sandbox(app):
        assert task.delay(Reject()).id == task.delay(Reject(reason="")).id != task.delay(Reject(reason="late")).id


def test_a_retry_sends_the_data_of_a_union_on(app):
    @app.task(bind=True)
    def paint(self, colors: list[Color] | list[str]):
        if not self.request.retries:
            raise self.retry(countdown=0)
        return colors == [Color.RED]

    assert paint.apply([[Color.RED]]).get()


def test_an_event_keeps_the_unset_fields_of_its_model(app):
    @app.task(durable=True)
    def edit():
        typed = durable.wait_for("typed", Patch)
        return [typed.model_dump(exclude_unset=True), [*durable.wait_for("untyped")]]

    with Sandbox(app):
        result = edit.delay()
        result.notify("typed", PATCH)
        result.notify("untyped", PATCH)
        assert result.get() == [{"title": "new"}, [*PLAIN_PATCH]]


def test_a_custom_serializer_gets_values_that_json_would_refuse(app, request):
    register("test-marshal", marshal.dumps, marshal.loads, "application/x-test-marshal", "binary")
    request.addfinalizer(lambda: unregister("test-marshal"))
    app.conf.accept_content = ["json", "test-marshal"]
    task, received = echo_task(app, tuple[complex], serializer="test-marshal", ignore_result=True)
    with Sandbox(app) as sandbox:
        task.delay((1j,))
        sandbox.drain()
    assert received == [(1j,)]


def test_a_registered_type_keeps_its_encoding(app):
    class Folder(PurePosixPath):
        pass

    register_type(Folder, "test-folder", str, Folder)
    task, _ = echo_task(app, Folder)
    with Sandbox(app):
        assert app.AsyncResult(task.delay(Folder("a")).id).get() == Folder("a")


@pytest.mark.parametrize(
    ("annotation", "value", "plain"),
    [
        (Plan, Plan.PRO, Plan.PRO),
        (tuple[int, Plan], (1, Plan.PRO), (1, Plan.PRO)),
        (dict[int, int], {7: 3}, {7: 3}),
        (dict[int, int], OrderedDict({7: 3, 1: 2}), OrderedDict({7: 3, 1: 2})),
        (Patch, PATCH, PLAIN_PATCH),
    ],
    ids=repr,
)
def test_a_dumped_argument_is_the_same_key_as_its_plain_value(app, annotation, value, plain):
    task, _ = echo_task(app, annotation)
    (dumped,), _ = task._celeriac.models().dump_and_validate([value], {}, "json")
    assert key_of(dumped, b"") == key_of(plain, b"")


def test_a_schedule_is_refused_if_its_data_does_not_fit_but_an_old_one_can_be_paused(app):
    def book(payment: Paid): ...

    with Sandbox(app):
        with pytest.warns(match="not registered"):
            app.schedules.add("old", "book", 60, args=[{"euros": 1}])
        task = app.task(name="book", shared=False)(book)
        with pytest.raises(InvalidEntry, match=r"'new'.*payment.*cents"):
            app.schedules.add("new", task, 60, args=[{"euros": 1}])
        assert not app.schedules.pause("old").entry.enabled


def test_a_schedule_with_a_model_can_be_edited(app):
    @app.task(shared=False)
    def update(patch: Patch):
        return sorted(patch.model_fields_set)

    with Sandbox(app):
        app.schedules.add("update", update.s(PATCH), 60)
        app.schedules.edit("update", schedule=120)
        assert app.schedules.trigger("update").get() == ["title"]


def tokens():
    yield "token"


async def async_tokens():
    yield "token"


@pytest.mark.parametrize("function", [tokens, async_tokens])
def test_a_generator_function_is_refused_as_a_task(app, function):
    with pytest.raises(TypeError, match="tokens: its function is a generator"):
        app.task(ignore_result=True, shared=False)(function).delay()
