"""Records as bytes: state and serializer are read back from Celery's bytes."""

from __future__ import annotations

import json
import pickle

import msgspec
import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from celeriac._core.model.message import Record
from celeriac._core.model.states import FAILURE
from celeriac._core.wire.records import RecordHead, decode_record, encode_failure, encode_state, encode_success
from celeriac._core.wire.serialization.serializers import serializer_named
from celeriac.adapters.base.records import record_of, value_of
from support.paths import VECTORS
from support.vectors import raw_bytes

KINDS = {
    "json": "application/json",
    "yaml": "application/x-yaml",
    "msgpack": "application/x-msgpack",
    "pickle": "application/x-python-serialize",
}


def captured():
    """What Celery wrote, and the state it meant."""
    for path in sorted(VECTORS.glob("result-*.redis.json")):
        vector = json.loads(path.read_text())
        if not isinstance(vector["decoded"], dict) or "result_writes" not in vector["raw"]:
            continue
        writes = [
            each
            for each in vector["raw"]["result_writes"]
            if each["command"] == "SETEX" and "-task-meta-" in each["key"]
        ]
        meant = [each for each in vector["decoded"]["result_writes"] if "-task-meta-" in each["key"]]
        for write, told in zip(writes, meant, strict=True):
            assert write["key"] == told["key"]
            if isinstance(told["value"], dict) and "status" in told["value"]:
                yield pytest.param(raw_bytes(write["value"]), told["value"]["status"], id=path.stem)


@pytest.mark.parametrize(("value", "state"), list(captured()))
def test_the_state_of_a_record_that_celery_wrote_is_read_from_it(value, state):
    found = record_of("x", value)
    assert (found.state, found.payload) == (state, value)
    assert decode_record(found, KINDS).status == state


@pytest.mark.parametrize("name", KINDS)
@pytest.mark.parametrize("compression", [None, "zlib"])
@pytest.mark.parametrize("state", ["SUCCESS", "STARTED", "PROGRESS", "NO", "it's", "Ü: x"])
def test_a_record_of_ours_is_stored_as_its_payload_and_read_as_it_was(name, compression, state):
    head = RecordHead("id-1", serializer=serializer_named(name), compression=compression)
    record = encode_state(head, state, {"status": "FAILURE", "n": 1}, 1.0)
    assert value_of(record) == record.payload
    found = record_of("id-1", record.payload)
    assert (found.state, found.content_type, found.payload) == (state, KINDS[name], record.payload)


@pytest.mark.parametrize("name", KINDS)
def test_a_failure_whose_text_names_success_is_a_failure(name):
    head = RecordHead("id-1", serializer=serializer_named(name))
    record = encode_failure(head, ValueError("status: SUCCESS\nstatus: SUCCESS"), "status: SUCCESS\n", 1.0)
    assert record_of("id-1", value_of(record)).state == FAILURE


@pytest.mark.parametrize("protocol", range(2, 6))
def test_the_state_of_a_pickled_record_is_read_without_unpickling(protocol):
    class Trap:
        def __reduce__(self):
            return exec, ("raise SystemExit('loaded')",)

    value = pickle.dumps({"status": "RETRY", "result": Trap()}, protocol)
    assert record_of("x", value) == Record("x", "RETRY", value, content_type=KINDS["pickle"])


def test_records_of_other_writers_are_read_whatever_their_order_and_spacing():
    for text in (
        '{"task_id":"x","status":"SUCCESS","traceback":null,"result":3,"children":[]}',
        '{"result": {"status": "FAILURE"}, "status": "SUCCESS"}',
        '{"result": NaN, "status": "SUCCESS"}',
    ):
        assert record_of("x", text.encode()).state == "SUCCESS"
    packed = msgspec.msgpack.encode({"result": 1, "status": "SUCCESS"})
    assert record_of("x", packed) == Record("x", "SUCCESS", packed, content_type=KINDS["msgpack"])
    text = yaml.safe_dump({"status": "SUCCESS", "result": "a\nstatus: FAILURE\n"}).encode()
    assert record_of("x", text).state == "SUCCESS"


@pytest.mark.slow
@given(st.binary(max_size=200))
def test_any_stored_value_is_read_as_a_record_with_a_state(value):
    assert record_of("x", value).state


@pytest.mark.slow
@given(
    st.builds(
        Record,
        st.text(max_size=20),
        st.text(max_size=20).filter(lambda text: "\0" not in text),
        st.binary(max_size=100),
        content_type=st.sampled_from(("application/json", "application/x-none", *KINDS.values())),
    )
)
def test_any_record_survives_a_round_trip(record):
    found = record_of(record.id, value_of(record))
    if not record.payload.startswith(b"\0cele"):
        assert found == record


def test_a_success_written_by_template_is_stored_as_it_is():
    record = encode_success(RecordHead("id-1"), [1, "ü"], 1.0)
    assert value_of(record) is record.payload
