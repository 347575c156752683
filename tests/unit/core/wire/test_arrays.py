"""Arrays and numpy's scalars as arguments and results, through a sandbox, which serializes as a worker does."""

import json
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypedDict

import pytest

from celeriac import Celeriac, chord, durable, emit, group
from celeriac._core.wire.records import RecordHead, encode_success
from celeriac._core.wire.saferepr import saferepr
from celeriac._core.wire.serialization import json as typed_json
from celeriac.exceptions import EncodeError, TaskIdConflict
from celeriac.serialization import register_arrays, register_type
from celeriac.signals import task_failure
from celeriac.testing import Sandbox

np = pytest.importorskip("numpy")
NDArray = pytest.importorskip("numpy.typing").NDArray
ArrayLike = pytest.importorskip("numpy.typing").ArrayLike

VECTOR = np.array([0.5, 2], "float32")
ITEMS = [0.5, 2.0]
MASKED = np.ma.array([1, 2], mask=[0, 1])


@dataclass
class Embedding:
    vector: NDArray[np.float32]
    score: float


@dataclass
class Listed:
    vector: list[float]


@dataclass
class Alike:
    vector: ArrayLike


@dataclass
class Loose:
    vector: Any


class Row(TypedDict):
    vector: list[float]


@pytest.fixture
def app(tmp_path):
    formats = ["json", "msgpack", "yaml"]
    with Celeriac("arrays", broker=f"memory://{tmp_path.name}", accept_content=formats, set_as_current=False) as made:
        yield made


@pytest.fixture
def sandbox(app):
    with Sandbox(app) as opened:
        yield opened


@pytest.fixture
def own_registry(monkeypatch):
    for name in ("_ENCODERS", "_DECODERS"):
        monkeypatch.setattr(typed_json, name, dict(getattr(typed_json, name)))


def receiver(app, annotation=None, **options):
    """Return a task with one parameter, and the list of the values that it has got."""
    received = []

    def take(value, /):
        received.append(value)

    if annotation is not None:
        take.__annotations__["value"] = annotation
    return app.task(name="take", **options)(take), received


def giver(app, value, annotation=None):
    def give():
        return value

    if annotation is not None:
        give.__annotations__["return"] = annotation
    return app.task(name="give")(give)


def assert_identical(received, expected):
    """The repr shows the class, the dtype and NaN at any depth."""
    assert repr(received) == repr(expected)


@pytest.mark.parametrize("serializer", ["json", "msgpack"])
@pytest.mark.parametrize(
    ("annotation", "sent", "expected"),
    [
        (np.ndarray, VECTOR, np.array(ITEMS)),
        (np.ndarray, ITEMS, np.array(ITEMS)),
        (np.ndarray, np.array([[1], [2]], "uint8"), np.array([[1], [2]])),
        (np.ndarray, np.array([1, 2**63 + 1], "uint64"), np.array([1, 2**63 + 1], "uint64")),
        (np.ndarray, np.array([np.nan, -np.inf]), np.array([np.nan, -np.inf])),
        (np.ndarray, np.array(["é"]), np.array(["é"])),
        (NDArray[np.float32], np.array([0.1]), np.array([0.1], "float32")),
        (NDArray[np.float32] | None, VECTOR, VECTOR),
        (np.ndarray | list[float], ITEMS, ITEMS),
        (dict[str, NDArray[np.float32]], {"a": VECTOR}, {"a": VECTOR}),
        (tuple[Path, NDArray[np.float32], float], (Path("a"), VECTOR, VECTOR[0]), (Path("a"), VECTOR, 0.5)),
        (list, VECTOR, ITEMS),
        (list[float], VECTOR, ITEMS),
        (Sequence[float], VECTOR, ITEMS),
        (list[list[float]], [VECTOR], [ITEMS]),
        (ArrayLike, VECTOR, ITEMS),
        (ArrayLike, [VECTOR, ITEMS], [ITEMS, ITEMS]),
        (ArrayLike, "text", "text"),
        (ArrayLike | None, VECTOR, ITEMS),
        (dict[str, ArrayLike], {"a": VECTOR}, {"a": ITEMS}),
        (tuple[Path, ArrayLike], (Path("a"), VECTOR), (Path("a"), ITEMS)),
        (Alike, Alike(VECTOR), Alike(ITEMS)),
        (tuple[Path, NDArray[np.float32]], ["a", ITEMS], (Path("a"), VECTOR)),
        (NDArray[np.int64] | list, [0.5], [0.5]),
        (np.ndarray, None, None),
        (np.ndarray, "a.npy", "a.npy"),
        (Row, {"vector": VECTOR}, {"vector": ITEMS}),
        (Embedding, Embedding(VECTOR, VECTOR[0]), Embedding(VECTOR, 0.5)),
        (Listed, Listed(VECTOR), Listed(ITEMS)),
        (None, {"a": [np.int64(1), np.bool_(1), VECTOR[0]]}, {"a": [1, True, 0.5]}),
        (np.float32, VECTOR[0], VECTOR[0]),
    ],
)
def test_an_argument_arrives_as_its_annotation_says(app, sandbox, serializer, annotation, sent, expected):
    take, received = receiver(app, annotation, serializer=serializer)
    take.delay(sent)
    take.apply_async([sent], countdown=0)
    sandbox.drain()
    assert_identical(received, [expected, expected])


@pytest.mark.parametrize(
    ("annotation", "sent", "text"),
    [
        (None, VECTOR, "annotate its parameter as an array or a list"),
        (Any, VECTOR, "annotate its parameter"),
        (dict, {"a": VECTOR}, "annotate its parameter"),
        (list[dict], [{"a": VECTOR}], "annotate its parameter"),
        (None, Embedding(VECTOR, 1.0), "not JSON serializable"),
        (Loose, Loose(VECTOR), "value.vector would arrive as a list"),
        (NDArray[np.int32], VECTOR, "int32 cannot hold its items"),
        (NDArray[np.uint8], np.array([256]), "uint8 cannot hold its items"),
        (NDArray[np.float16], np.array([1e9]), "float16 cannot hold its items"),
        (np.ndarray, MASKED, "MaskedArray"),
        (list, MASKED, "MaskedArray"),
        (ArrayLike, MASKED, "MaskedArray"),
        (ArrayLike, {"a": VECTOR}, "annotate its parameter"),
        (np.ndarray, np.array([1], "datetime64[ns]"), "datetime64"),
        (None, np.timedelta64(1, "ns"), "timedelta64"),
    ],
)
def test_an_argument_that_would_change_is_refused(app, sandbox, annotation, sent, text):
    take, _ = receiver(app, annotation)
    with pytest.raises(EncodeError, match=text):
        take.delay(sent)
    assert sandbox.drain() == []


@pytest.mark.parametrize(
    ("annotation", "sent"),
    [
        (NDArray[np.int64], [0.5]),
        (NDArray[np.float32], [1, None]),
        (NDArray[np.float32], (1e300,)),
        (np.ndarray, [[1], [1, 2]]),
        (NDArray[np.int64] | None, [0.5]),
        (NDArray[np.int64] | str, [0.5]),
        (list[np.ndarray], [[1], None]),
        (dict[str, NDArray[np.int64]], {"a": [1], "b": [0.5]}),
        (tuple[Path, np.ndarray], (1, [1])),
    ],
)
def test_a_list_that_does_not_fit_its_array_is_refused(app, sandbox, annotation, sent):
    take, received = receiver(app, annotation)
    with pytest.raises(TypeError, match="take: argument value"):
        take.delay(sent)
    assert sandbox.drain() == []

    # A call by name is left to the worker.
    for result in (app.send_task("take", [sent]), (giver(app, sent).s() | take.s()).delay()):
        with pytest.raises(TypeError, match="take: argument value"):
            result.get(timeout=1)
    assert received == []


@pytest.mark.parametrize("serializer", ["json", "msgpack", "yaml"])
@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (None, VECTOR, ITEMS),
        (None, {"a": np.array([np.nan]), "b": np.int8(1), "c": np.array(["é"])}, {"a": [np.nan], "b": 1, "c": ["é"]}),
        (None, Embedding(VECTOR, VECTOR[0]), {"score": 0.5, "vector": ITEMS}),
        (NDArray[np.float32], VECTOR, VECTOR),
        (Embedding, Embedding(VECTOR, 0.5), Embedding(VECTOR, 0.5)),
    ],
)
def test_a_result_is_a_list_unless_it_is_annotated(app, serializer, annotation, value, expected):
    app.conf.result_serializer = serializer
    with Sandbox(app):
        result = giver(app, value, annotation).delay().get(timeout=1)
    assert_identical(dict(sorted(result.items())) if isinstance(result, dict) else result, expected)


@pytest.mark.parametrize("value", [MASKED, np.array([1j]), np.array([None])])
def test_a_result_that_no_list_can_hold_fails_its_task(app, sandbox, value):
    with pytest.raises(EncodeError, match="pass a plain array of numbers or text"):
        giver(app, value).delay().get(timeout=1)


@pytest.mark.parametrize("last", [1e-7, np.nan, np.inf])
@pytest.mark.parametrize("convert", [list, np.array])
def test_a_stored_vector_is_plain_json(convert, last):
    items = [*(n / 7 for n in range(100)), last]
    record = encode_success(RecordHead("id"), convert(items), 0.0)
    assert_identical(json.loads(record.payload)["result"], items)


WORKFLOWS = {
    "chain": lambda give, take: give.s() | take.s(),
    "link": lambda give, take: give.s().set(link=take.s()),
    "later step": lambda give, take: give.s() | take.si(VECTOR),
    "map": lambda _give, take: take.map([VECTOR]),
}


@pytest.mark.parametrize("returns", [None, np.ndarray])
@pytest.mark.parametrize(("annotation", "expected"), [(NDArray[np.float32], VECTOR), (list[float], ITEMS)])
@pytest.mark.parametrize("workflow", WORKFLOWS)
def test_a_step_of_a_workflow_gets_its_annotated_type(app, sandbox, workflow, annotation, expected, returns):
    take, received = receiver(app, annotation)
    WORKFLOWS[workflow](giver(app, VECTOR, returns), take).delay()
    sandbox.drain()
    assert_identical(received, [expected])


@pytest.mark.parametrize(
    ("annotation", "expected"),
    [(NDArray[np.float32], np.stack([VECTOR] * 2)), (list[NDArray[np.float32]], [VECTOR] * 2), (list, [ITEMS] * 2)],
)
def test_the_body_of_a_chord_gets_its_annotated_type(app, sandbox, annotation, expected):
    take, received = receiver(app, annotation)
    give = giver(app, VECTOR)
    chord([give.s(), give.s()], take.s()).delay().get(timeout=1)
    assert_identical(received, [expected])


def replaced(app, replacement, name="replaced"):
    """Return the signature of a task that replaces itself."""
    return app.task(name=name, bind=True)(lambda self: self.replace(replacement)).s()


def mapped(app, **options):
    return app.task(name="mapped", **options)(lambda _item: VECTOR).map([1])


HANDOVERS = {
    "chain": (0, lambda _app, give, take: give | take),
    "link": (0, lambda _app, give, take: give.set(link=take)),
    "group": (0, lambda _app, give, take: give | group([take])),
    "durable": (0, lambda app, _give, take: app.task(name="job", durable=True)(lambda: VECTOR).s() | take),
    "replaced": (0, lambda app, give, take: replaced(app, give) | take),
    "chord": (1, lambda _app, give, take: chord([give], take)),
    "replaced in a chord": (1, lambda app, give, take: chord([replaced(app, give)], take)),
    "map": (1, lambda app, _give, take: mapped(app) | take),
    "expanded map": (1, lambda app, _give, take: mapped(app, unique_for=60) | take),
    "by a group": (1, lambda app, give, take: replaced(app, group([give])) | take),
    "by a group, linked": (1, lambda app, give, take: replaced(app, group([give])).set(link=take)),
    "by a group, in a chord": (2, lambda app, give, take: chord([replaced(app, group([give]))], take)),
    "by nested groups": (2, lambda app, give, take: replaced(app, group([replaced(app, group([give]), "in")])) | take),
}
"""The ways in which a result reaches another task, each with the number of lists that it is wrapped in."""


def hand_over(app, mode, handover, give, take):
    """Run a workflow, and return the text of the errors of its tasks."""
    errors = []

    def note(exception, **_):
        errors.append(str(exception))

    workflow = HANDOVERS[handover][1](app, give.s(), take.s())
    app.conf.task_always_eager = mode == "always eager"
    task_failure.connect(note)
    try:
        if mode == "sandbox":
            with Sandbox(app) as sandbox:
                workflow.delay()
                sandbox.drain()
        elif mode == "apply":
            workflow.apply()
        else:
            workflow.delay()
    finally:
        task_failure.disconnect(note)
    return " ".join(errors)


@pytest.mark.parametrize("returns", [None, np.ndarray])
@pytest.mark.parametrize("mode", ["sandbox", "apply", "always eager"])
@pytest.mark.parametrize("handover", HANDOVERS)
def test_a_step_without_an_annotation_gets_no_list_for_an_array(app, handover, mode, returns):
    take, received = receiver(app)
    assert "annotate its parameter" in hand_over(app, mode, handover, giver(app, VECTOR, returns), take)
    assert received == []


@pytest.mark.parametrize("annotation", [NDArray[np.float32], ArrayLike])
@pytest.mark.parametrize("mode", ["sandbox", "apply"])
@pytest.mark.parametrize("handover", HANDOVERS)
def test_a_step_with_an_annotation_gets_a_result_in_every_way(app, handover, mode, annotation):
    take, received = receiver(app, annotation)
    assert hand_over(app, mode, handover, giver(app, VECTOR, np.ndarray), take) == ""

    expected = np.array(VECTOR, ndmin=1 + HANDOVERS[handover][0])
    assert_identical(received, [expected.tolist() if annotation is ArrayLike else expected])


READ_BACK = {
    "unique": {"unique_for": 60},
    "debounced": {"debounce": 5},
    "durable": {"durable": True},
}


def read_back(app, source, handover, value, returns, take):
    """Run a workflow whose first task has `value` from a store, and return the text of its result."""
    runs = []

    def give():
        runs.append(1)
        return value

    if returns is not None:
        give.__annotations__["return"] = returns
    give = app.task(name="give", **READ_BACK[source])(give)

    with Sandbox(app) as sandbox:
        if source == "unique":
            give.delay()
        elif source == "durable":
            sandbox.crash_at("after_body", task=give)
        result = HANDOVERS[handover][1](app, give.s(), take.s()).delay()
        if source == "debounced":
            sandbox.advance(1)
            give.delay()
        sandbox.advance(10)
        assert runs == [1]
        return repr(result.result)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "returns", "annotation"),
    [
        (VECTOR, None, None),
        (VECTOR, np.ndarray, Any),
        ({"vector": VECTOR}, None, dict[str, Any]),
        (Embedding(VECTOR, 1.0), Embedding, None),
    ],
)
@pytest.mark.parametrize("handover", ["chain", "link", "chord"])
@pytest.mark.parametrize("source", READ_BACK)
def test_an_array_that_is_read_back_is_no_silent_list(app, source, handover, value, returns, annotation):
    take, received = receiver(app, annotation)
    assert "EncodeError" in read_back(app, source, handover, value, returns, take)
    assert received == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "annotation", "expected"),
    [
        (VECTOR, NDArray[np.float32], VECTOR),
        (VECTOR, Sequence[float], ITEMS),
        (VECTOR, ArrayLike, ITEMS),
        ({"vector": VECTOR}, Row, {"vector": ITEMS}),
        ({"vector": VECTOR}, Listed, Listed(ITEMS)),
        (ITEMS, None, ITEMS),
    ],
)
@pytest.mark.parametrize("source", READ_BACK)
def test_a_result_that_is_read_back_reaches_a_step_that_takes_it(app, source, value, annotation, expected):
    take, received = receiver(app, annotation)
    read_back(app, source, "chain", value, None, take)
    assert_identical(received, [expected])


@pytest.mark.parametrize("result_serializer", ["json", "pickle"])
def test_a_pickled_step_gets_no_list_for_an_array_that_is_read_back(app, result_serializer):
    app.conf.update(accept_content=["json", "pickle"], result_serializer=result_serializer)
    take, received = receiver(app, np.ndarray, serializer="pickle")
    result = read_back(app, "unique", "chain", VECTOR, None, take)
    assert ("set result_serializer to pickle" in result) == (result_serializer == "json")
    assert_identical(received, [] if result_serializer == "json" else [VECTOR])


def test_a_step_that_takes_no_result_may_follow_a_group_of_arrays(app, sandbox):
    take, received = receiver(app)
    (replaced(app, group([giver(app, VECTOR).s()])) | take.si(1)).delay().get(timeout=1)
    assert received == [1]


@pytest.mark.parametrize(("handover", "expected"), [("chain", VECTOR), ("chord", [VECTOR])])
def test_an_eager_run_that_does_not_serialize_passes_arrays_as_they_are(app, handover, expected):
    app.conf.task_eager_serializes = False
    take, received = receiver(app)
    assert hand_over(app, "apply", handover, giver(app, VECTOR), take) == ""
    assert_identical(received, [expected])


def test_a_retry_takes_arrays(app, sandbox):
    @app.task(bind=True)
    def double(self, array: NDArray[np.float32], items: list[float]):
        if not self.request.retries:
            raise self.retry(args=[array * 2, array], countdown=0)
        return repr((array, items))

    assert double.delay(VECTOR, []).get(timeout=1) == repr((VECTOR * 2, ITEMS))


@pytest.mark.usefixtures("own_registry")
@pytest.mark.parametrize(("is_typed", "expected"), [(False, ITEMS), (True, VECTOR)])
def test_an_emitted_array_is_a_list_or_typed_bytes(app, sandbox, is_typed, expected):
    if is_typed:
        register_arrays()

    @app.task
    def speak():
        emit({"vector": VECTOR})

    result = speak.delay()
    sandbox.drain()
    assert_identical([event.value for event in result.stream(timeout=1)], [{"vector": expected}])


@pytest.mark.parametrize("annotation", [np.ndarray, list[float]])
def test_a_unique_task_compares_arrays_by_their_items(app, sandbox, annotation):
    take, received = receiver(app, annotation, unique_for=60)
    for value in (VECTOR, ITEMS, VECTOR * 2):
        take.delay(value)
    sandbox.drain()
    assert [list(value) for value in received] == [ITEMS, [1, 4]]


@pytest.mark.parametrize("annotation", [NDArray[np.float32], list[float]])
def test_a_chosen_id_compares_arrays_by_their_items(app, sandbox, annotation):
    take, received = receiver(app, annotation, durable=True)
    for value in (VECTOR, ITEMS):
        take.apply_async([value], task_id="one")
        sandbox.drain()
    with pytest.raises(TaskIdConflict):
        take.apply_async([VECTOR * 2], task_id="one")
    assert len(received) == 1


def test_a_step_has_the_same_value_in_a_replay(app, sandbox):
    seen = []

    def annotated() -> NDArray[np.float32]:
        return VECTOR

    @app.task(durable=True)
    def job():
        seen.append([durable.step("a", annotated), durable.step("b", lambda: (VECTOR, VECTOR[0]))])
        durable.sleep("pause", 3600)

    job.delay()
    sandbox.advance(3601)
    assert_identical(seen, [[VECTOR, [ITEMS, 0.5]]] * 2)


def test_a_durable_call_returns_a_list_and_sends_none_for_an_array(app, sandbox):
    give = giver(app, VECTOR)
    take, received = receiver(app)
    seen = []

    @app.task(durable=True)
    def job():
        seen.append(durable.call("a", give.s()))
        durable.sleep("pause", 3600)
        seen.append(durable.call("b", take.s(VECTOR)))

    result = job.delay()
    sandbox.advance(3601)
    with pytest.raises(Exception, match="annotate its parameter"):
        result.get(timeout=1)
    assert_identical(seen[:2], [ITEMS, ITEMS])
    assert received == []


def test_an_undo_gets_no_list_for_an_array(app, sandbox):
    take, _ = receiver(app)

    @app.task(durable=True)
    def job():
        with durable.undo("a", take.s(VECTOR)):
            durable.step("a", lambda: None)

    with pytest.raises(TypeError, match="annotate its parameter"):
        job.delay().get(timeout=1)


@pytest.mark.usefixtures("own_registry")
@pytest.mark.parametrize("annotation", [None, list[float], NDArray[np.float64]])
def test_a_registered_type_wins(app, sandbox, annotation):
    register_type(np.ndarray, "mine", np.ndarray.tolist, lambda items: np.array(items, "float16"))
    register_arrays()
    take, received = receiver(app, annotation)
    (giver(app, VECTOR, annotation).s() | take.s()).delay().get(timeout=1)

    stored = typed_json.decode(b'{"__type__": "mine", "__value__": [0.5, 2]}')
    assert_identical([*received, stored], [VECTOR.astype("float16")] * 2)


@pytest.mark.usefixtures("own_registry")
@pytest.mark.parametrize(
    ("annotation", "sent", "expected"),
    [
        (None, VECTOR, VECTOR),
        (None, np.zeros((0, 3), "uint8"), np.zeros((0, 3), "uint8")),
        (None, np.eye(2, 3).T * 1j, np.eye(3, 2) * 1j),
        (np.ndarray, VECTOR, VECTOR),
        (NDArray[np.float64], VECTOR, np.array(ITEMS)),
        (list[float], VECTOR, ITEMS),
        (Embedding, Embedding(VECTOR, 0.5), Embedding(VECTOR, 0.5)),
    ],
)
def test_typed_bytes_keep_dtype_and_shape(app, sandbox, annotation, sent, expected):
    register_arrays()
    take, received = receiver(app, annotation)
    (giver(app, sent).s() | take.s()).delay().get(timeout=1)
    take.delay(sent).get(timeout=1)
    assert_identical(received, [expected, expected])


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("returns", "array", "expected"),
    [
        (Any, np.eye(2), [[1.0, 0.0], [0.0, 1.0]]),
        (Any, VECTOR, ITEMS),
        (NDArray[np.float32], np.eye(2), list(np.eye(2, dtype="float32"))),
        (NDArray[np.float32], VECTOR, list(VECTOR)),
    ],
)
def test_a_batch_may_return_an_array_of_rows(app, sandbox, is_async, returns, array, expected):
    def plain(items: list[int]) -> returns:
        return array

    async def coroutine(items: list[int]) -> returns:
        return array

    embed = app.batch_task(size=2, wait=1)(coroutine if is_async else plain)
    results = [embed.delay(1), embed.delay(2)]
    assert_identical([result.get(timeout=5) for result in results], expected)


def test_the_rows_of_a_batch_are_copies(app):
    reused = np.zeros((1, 2))
    embed = app.batch_task(size=1, wait=0)(lambda items: np.add(reused, items[0], out=reused))
    assert [row.tolist() for row in (embed(1), embed(1))] == [[1, 1], [2, 2]]


@pytest.mark.parametrize(("array", "text"), [(MASKED[:1], "returned MaskedArray"), (np.eye(3), "3 values for 1 items")])
def test_a_batch_refuses_a_subclass_and_other_numbers_of_rows(app, sandbox, array, text):
    embed = app.batch_task(size=1, wait=0)(lambda _items: array)
    with pytest.raises((TypeError, ValueError), match=text):
        embed.delay(1).get(timeout=1)


def test_a_stored_schedule_and_an_assertion_take_arrays(app, sandbox):
    take, _ = receiver(app, list[float])
    take.delay(VECTOR)
    sandbox.assert_sent(take, args=(VECTOR,))

    app.schedules.add("often", take.s(VECTOR), 60)
    assert list(app.schedules.get("often").entry.args) == [ITEMS]


def test_a_log_shows_only_the_shape_and_dtype():
    assert saferepr([VECTOR]) == "[<ndarray of shape (2,) and dtype float32>]"


@pytest.mark.slow
def test_no_array_library_is_imported():
    program = """
import sys
from celeriac import Celeriac
from celeriac.serialization import register_arrays
from celeriac.testing import Sandbox

register_arrays()
app = Celeriac("a", broker="memory://", set_as_current=False)

@app.batch_task(size=1, wait=0)
def embed(items: list[tuple[int]]) -> list[list[float]]:
    return [[0.5] * 100]

with Sandbox(app):
    embed.delay((1,)).get(timeout=1)
assert not {"numpy", "torch"} & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
