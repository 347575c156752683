"""Every supported value passes through a real worker, in every role, with every serializer, on every store."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from datetime import timedelta, timezone
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from celeriac import Celeriac, chord, group
from celeriac.exceptions import ContentDisallowed, DecodeError, EncodeError
from celeriac.serialization import unregister
from celeriac.testing import start_worker
from integration.core.wire.jobs import CUSTOM, EXAMPLES, SERIALIZERS, describe, make_app, register_custom
from support.waiting import SCALE, eventually
from support.workers import Worker

pytestmark = pytest.mark.slow

WAIT_S = 60 * SCALE
TESTS = Path(__file__).parents[3]

on_each_store = pytest.mark.parametrize("store", ["memory", "sqlite", "redis", "rabbitmq"])
with_each_serializer = pytest.mark.parametrize("serializer", SERIALIZERS)


@contextmanager
def served(request: pytest.FixtureRequest, store: str, serializer: str, **more: Any) -> Iterator[Celeriac]:
    """Yield a client app whose tasks a worker runs."""
    folder = request.getfixturevalue("tmp_path")
    if store == "rabbitmq":
        broker, backend = request.getfixturevalue("rabbit_url"), "rpc://"
    elif store == "redis":
        broker = backend = request.getfixturevalue("redis_url")
    else:
        broker = backend = f"memory://{folder.name}" if store == "memory" else f"sqlite:///{folder}/celeriac.db"
    options = {"broker": broker, "backend": backend, "serializer": serializer, **more}
    with ExitStack() as stack:
        app = stack.enter_context(make_app(**options))
        if store == "memory":
            stack.enter_context(start_worker(app, perform_ping_check=False))
        else:
            environment = {"VALUES_APP": json.dumps(options), "PYTHONPATH": str(TESTS)}
            worker = Worker(
                folder, "-c", "1", "-l", "warning", environment=environment, app="integration.core.wire.jobs"
            )
            stack.callback(worker.kill_all)
        yield app


def check_roles(app: Celeriac, values: Mapping[Any, Any], expected: Mapping[Any, Any]) -> None:
    """Send all values in every role, then compare what arrived with what is expected, types included."""
    tasks = app.tasks
    with app.batch():
        arguments = [tasks["describe"].delay(value) for value in values.values()]
        chains = [(tasks["echo"].s(value) | tasks["describe"].s()).delay() for value in values.values()]
        retried = [tasks["describe_after_retry"].delay(value) for value in values.values()]
        reports = [tasks["report"].delay(value) for value in values.values()]
    seen = {
        "argument": [result.get(timeout=WAIT_S) for result in arguments],
        "chain step": [result.get(timeout=WAIT_S) for result in chains],
        "result": [describe(result.parent.get(timeout=WAIT_S)) for result in chains],
        "retry argument": [result.get(timeout=WAIT_S) for result in retried],
    }
    eventually(lambda: all(result.state == "PROGRESS" for result in reports), 60)
    seen["progress data"] = [describe(result.info) for result in reports]
    if app.conf.result_backend != "rpc://":  # which cannot count the parts of a chord
        header = [tasks["echo"].s(value) for value in values.values()]
        seen["chord part"] = chord(header)(tasks["describe_each"].s()).get(timeout=WAIT_S)
    wanted = {name: describe(value) for name, value in expected.items()}
    for role, descriptions in seen.items():
        assert dict(zip(values, descriptions, strict=True)) == wanted, role


@pytest.mark.one_store
@on_each_store
@with_each_serializer
def test_a_value_arrives_as_documented_or_is_refused(request, store, serializer):
    refused = [name for name, example in EXAMPLES.items() if serializer in example.refused]
    carried = {name: example for name, example in EXAMPLES.items() if name not in refused}
    with served(request, store, serializer) as app:
        for name in refused:
            with pytest.raises(EncodeError):
                app.tasks["echo"].delay(EXAMPLES[name].value)
        returned = {name: app.tasks["example"].delay(name) for name in refused}
        check_roles(
            app,
            {name: example.value for name, example in carried.items()},
            {name: example.expected(serializer) for name, example in carried.items()},
        )
        for name, result in returned.items():
            assert isinstance(result.get(timeout=WAIT_S, propagate=False), EncodeError), name


@pytest.mark.one_store
@pytest.mark.proof_variants("rabbitmq")
@on_each_store
def test_a_registered_serializer_works_for_results_and_chords(request, store):
    register_custom()
    request.addfinalizer(lambda: unregister(CUSTOM))
    values = {name: EXAMPLES[name].value for name in ("none", "text", "record", "chord part", "type marker")}
    with served(request, store, CUSTOM, task_body_bytes_max=50_000) as app:
        check_roles(app, values, values)
        with pytest.raises(KeyError, match="unknown"):
            app.tasks["example"].delay("unknown").get(timeout=WAIT_S)
        with pytest.raises(Exception, match="xxx") as oversized:
            app.tasks["fail"].delay(100_000).get(timeout=WAIT_S)
        assert not isinstance(oversized.value, DecodeError)
        with pytest.raises(ContentDisallowed, match="'msgpack'"):
            app.tasks["echo"].apply_async((1,), serializer="msgpack").get(timeout=WAIT_S)
        assert app.tasks["report_often"].delay(20).get(timeout=WAIT_S) == 20
        if store != "rabbitmq":
            echo = app.tasks["echo"]
            nested = chord([echo.s(1), echo.s(2) | group(echo.s(), echo.s())])(echo.s())
            assert nested.get(timeout=WAIT_S) == [1, [2, 2]]
            saved = group(echo.s(1), echo.s(2)).delay()
            saved.save()
            assert app.GroupResult.restore(saved.id).get(timeout=WAIT_S) == [1, 2]


def random_values(serializer: str) -> st.SearchStrategy[Any]:
    """Return values that this serializer is documented to carry unchanged."""
    markers = st.sampled_from(["__type__", "__value__", "status", "result", "task", "exc_type", "SUCCESS", "decimal"])
    keys: Any = st.text() | markers
    zones = st.none() | st.integers(-1439, 1439).map(lambda minutes: timezone(timedelta(minutes=minutes)))
    integers = st.integers(-(2**63), 2**64 - 1) if serializer == "msgpack" else st.integers()
    leaves = st.none() | st.booleans() | integers | st.floats() | st.binary() | keys
    if serializer != "json":
        keys |= integers | st.binary() | st.none()
    if serializer != "msgpack":
        leaves |= st.dates() | st.datetimes(timezones=zones)
    if serializer in ("json", "pickle"):
        leaves |= st.decimals() | st.uuids() | st.times(timezones=zones)
    if serializer in ("yaml", "pickle"):
        leaves |= st.sets(keys)
    if serializer == "pickle":
        leaves |= st.timedeltas() | st.fractions() | st.tuples(keys, keys)

    def is_carried(mapping: dict[Any, Any]) -> bool:
        return serializer != "json" or mapping.keys() != {"__type__", "__value__"}

    return st.recursive(leaves, lambda inner: st.lists(inner) | st.dictionaries(keys, inner).filter(is_carried))


@pytest.mark.proof
@on_each_store
@with_each_serializer
def test_random_values_arrive_unchanged(request, store, serializer):
    with served(request, store, serializer) as app:

        @settings(max_examples=100, suppress_health_check=list(HealthCheck))
        @given(st.lists(random_values(serializer), min_size=2, max_size=10))
        def check(values):
            numbered = dict(enumerate(values))
            check_roles(app, numbered, numbered)

        check()
