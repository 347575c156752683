"""Events on their way: as Celery's, and what is no event."""

from __future__ import annotations

import json
from base64 import b64decode
from datetime import datetime, timezone
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from celeriac._core.model.errors import DecodeError, EncodeError
from celeriac._core.wire.bindings import matches_topic
from celeriac._core.wire.broadcast import encode_broadcast_envelope
from celeriac.events.messages import Origin, decode_events, encode_events, topics_for, utcoffset_h
from celeriac.events.state import State
from support.paths import VECTORS

ORIGIN = Origin("w1@h", 7)


def letter(body: object) -> bytes:
    return encode_broadcast_envelope(json.dumps(body).encode(), {}, exchange="celeryev", routing_key="x")


def test_an_event_has_celerys_common_fields_beside_its_own():
    event = ORIGIN.event("task-started", 12.5, 3, {"uuid": "a"})
    assert event == {
        "hostname": "w1@h",
        "utcoffset": utcoffset_h(12.5),
        "pid": 7,
        "clock": 3,
        "uuid": "a",
        "timestamp": 12.5,
        "type": "task-started",
    }


def test_an_event_travels_under_its_type_with_dots():
    topic, data = encode_events(ORIGIN.event("worker-heartbeat", 1.0, 1, {}))
    assert topic == "celeryev/worker.heartbeat"
    envelope = json.loads(data)
    assert envelope["headers"] == {"hostname": "w1@h"}
    assert envelope["content-type"] == "application/json"
    properties = envelope["properties"]
    assert properties["delivery_info"] == {"exchange": "celeryev", "routing_key": "worker.heartbeat"}
    assert properties["delivery_mode"] == 1
    assert properties["body_encoding"] == "base64"
    assert properties["delivery_tag"]
    assert json.loads(b64decode(envelope["body"]))["type"] == "worker-heartbeat"


def test_a_list_travels_as_one_broadcast_message_and_comes_back_in_order():
    events = [ORIGIN.event("task-started", 1.0, number, {"uuid": str(number)}) for number in range(5)]
    topic, data = encode_events(events)
    assert topic == "celeryev/task.multi"
    assert decode_events(data) == events


def test_the_exchange_is_a_setting():
    topic, _ = encode_events(ORIGIN.event("task-sent", 1.0, 1, {}), "mine")
    assert topic == "mine/task.sent"


def test_a_datetime_in_an_event_survives_a_round_trip():
    moment = datetime(2026, 1, 2, tzinfo=timezone.utc)
    _, data = encode_events(ORIGIN.event("task-progress", 1.0, 1, {"at": moment}))
    (event,) = decode_events(data)
    assert event["at"] == moment


def test_an_unencodable_event_field_raises_an_encode_error():
    with pytest.raises(EncodeError, match="object"):
        encode_events(ORIGIN.event("task-progress", 1.0, 1, {"what": object()}))


@pytest.mark.parametrize(
    "body",
    [
        1,
        None,
        "text",
        [],
        [1, None, []],
        {"type": "task-sent"},
        {"type": 1, "hostname": "h", "timestamp": 1.0},
        {"type": "task-sent", "hostname": None, "timestamp": 1.0},
        {"type": "task-sent", "hostname": "h", "timestamp": "now"},
        {"type": "task-sent", "hostname": "h", "timestamp": True},
    ],
)
def test_an_event_without_required_fields_is_dropped(body: object):
    assert decode_events(letter(body)) == []


def test_a_non_numeric_clock_is_read_as_zero():
    (event,) = decode_events(letter({"type": "task-sent", "hostname": "h", "timestamp": 1, "clock": "9"}))
    assert event["clock"] == 0


@pytest.mark.slow
@given(st.binary(max_size=200))
def test_arbitrary_data_is_decoded_or_raises_a_decode_error(data: bytes):
    try:
        decode_events(data)
    except DecodeError:
        return


@pytest.mark.parametrize(
    ("pattern", "key", "meant"),
    [
        ("#", "task.failed", True),
        ("task.#", "task.failed", True),
        ("task.#", "task", True),
        ("task.#", "worker.online", False),
        ("task.*", "task.failed", True),
        ("task.*", "task.failed.again", False),
        ("*.failed", "task.failed", True),
        ("#.failed", "a.b.failed", True),
        ("task.failed", "task.failed", True),
        ("task.failed", "task.multi", False),
        ("", "task", False),
    ],
)
def test_routing_keys_are_patterns_as_in_amqp(pattern: str, key: str, meant: bool):
    assert matches_topic(pattern, key) is meant


def test_a_routing_key_maps_to_the_topics_that_carry_its_event_batches():
    assert topics_for("task.failed") == ["celeryev/task.*"]
    assert topics_for("worker.#") == ["celeryev/worker.*"]
    assert topics_for("#") == topics_for("*.failed") == ["celeryev/*"]


@pytest.mark.parametrize("path", sorted(VECTORS.glob("event-*.redis.json")), ids=lambda path: path.name)
def test_captured_celery_events_are_decoded(path: Path):
    vector = json.loads(path.read_text())
    text = vector["raw"]["messages"][0]["value"]["text"]
    events = decode_events(text.encode())
    assert events
    wanted = vector["decoded"].get("event")
    if wanted is not None:
        assert wanted in events


@pytest.mark.parametrize("value", [[], {}, "x", 10**400, float("inf"), float("nan"), 1e300, True, -(10**400)])
@pytest.mark.parametrize("name", ["freq", "clock", "pid", "runtime", "retries", "name", "root_id", "parent_id", "args"])
@pytest.mark.parametrize("kind", ["task-received", "task-succeeded", "worker-heartbeat"])
def test_state_accepts_arbitrary_values_in_event_fields(kind, name, value):
    told = {"type": kind, "hostname": "w@h", "timestamp": 1.0, "uuid": "u", "clock": 1, name: value}
    state = State()
    for event in decode_events(letter(told)) * 2:
        state.event(event)
    assert all(worker.heartbeat_expires >= 0 for worker in state.workers.values())
    assert len(list(state.tasks_by_time())) == (kind[0] == "t")
    assert all(isinstance(found, str) for found in state.task_types())


@pytest.mark.parametrize("timestamp", [10**400, float("inf"), float("nan"), "now", None])
def test_an_event_with_an_invalid_timestamp_is_dropped(timestamp):
    told = {"type": "worker-online", "hostname": "w@h", "timestamp": timestamp}
    assert decode_events(letter(told)) == []
