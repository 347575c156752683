"""An error that is read from a result is the error that was raised."""

import copy
import dataclasses
import pickle
import sys
import traceback
import types

import pytest
from botocore.exceptions import ClientError

from celeriac import Celeriac
from celeriac._core.execution.failures import failure_record
from celeriac._core.wire.exceptions import exception_from, exception_record
from celeriac._core.wire.records import RecordHead, decode_record, encode_failure
from celeriac._core.wire.serialization.serializers import JSON, SERIALIZERS
from celeriac.exceptions import DecodeError
from celeriac.web.status import read_status
from support.raised_errors import ERRORS, SECRET, ApiError, assert_same_error, new_s3_exceptions, no_such_key


def stored(error, serializer="json"):
    return encode_failure(RecordHead("id", serializer=SERIALIZERS[serializer]), error, None, 1.0)


def read(error, serializer="json"):
    return decode_record(stored(error, serializer), {serializer}).result


@pytest.mark.slow
@pytest.mark.parametrize("serializer", ["json", "msgpack", "yaml", "pickle"])
@pytest.mark.parametrize("name", ERRORS)
def test_an_error_stays_the_same_however_often_it_is_stored(name, serializer):
    original = ERRORS[name]()
    error = original
    for _ in range(3):  # as on the way through a backend that was written for Celery
        assert serializer == "pickle" or SECRET.encode() not in stored(error, serializer).payload
        error = read(error, serializer)
        assert_same_error(error, original)
        assert str(original) in "".join(traceback.format_exception(error))


@pytest.mark.parametrize("name", ERRORS)
def test_a_reader_without_the_class_gets_its_name_and_text(name):
    original = ERRORS[name]()
    record = exception_record(original, JSON.dumps)
    if record["exc_module"] != "builtins":
        record["exc_module"] = "elsewhere"
    error = read(exception_from(record))
    assert (type(error).__name__, str(error)) == (type(original).__name__, str(original))


@pytest.mark.parametrize(
    ("name", "serializer", "attribute"),
    [
        ("positional", "json", "status"),
        ("file", "json", "filename"),
        ("django", "json", "messages"),
        ("built message", "pickle", "order"),
        ("botocore", "pickle", "response"),
    ],
)
def test_an_attribute_that_follows_from_the_arguments_or_is_pickled_is_kept(name, serializer, attribute):
    original = ERRORS[name]()
    assert getattr(read(read(original, serializer), serializer), attribute) == getattr(original, attribute)


@pytest.mark.parametrize(
    ("name", "attribute"),
    [("keywords", "status"), ("class default", "retryable"), ("requests", "response"), ("pydantic", "errors")],
)
def test_an_attribute_that_was_not_stored_is_absent(name, attribute):
    assert not hasattr(read(ERRORS[name]()), attribute)


def test_a_rebuilt_error_can_be_copied_and_pickled():
    original = ERRORS["keywords"]()
    assert_same_error(copy.copy(read(original)), original)
    assert_same_error(pickle.loads(pickle.dumps(read(original))), original)


def test_the_class_of_each_session_catches_an_error_and_so_does_the_base_of_one_that_is_not_loaded():
    sessions = [new_s3_exceptions() for _ in range(3)]
    record = exception_record(no_such_key(sessions[1]), JSON.dumps)
    assert all(isinstance(exception_from(record), session.NoSuchKey) for session in sessions)
    assert not isinstance(exception_from(record), sessions[1].NoSuchBucket)
    assert isinstance(exception_from(record | {"exc_type": "NoSuchUpload"}), ClientError)


def test_the_classes_of_one_function_are_told_apart_by_their_constants():
    missing, conflict = (type("StatusError", (Exception,), {"status": status}) for status in (404, 409))
    assert [type(read(cls())) for cls in (missing, conflict)] == [missing, conflict]


def test_a_script_catches_the_errors_of_a_worker_that_imports_it(monkeypatch):
    script = types.ModuleType("__main__")
    vars(script).update(__file__="a_script.py", ApiError=ApiError)
    monkeypatch.setitem(sys.modules, "__main__", script)
    assert type(exception_from({"exc_type": "ApiError", "exc_module": "a_script"})) is ApiError


def test_a_record_runs_no_code_of_a_class_that_no_module_names():
    calls = []

    def noting(name):
        return lambda *_: calls.append(name)

    metaclass = type("Registering", (type,), {"__init__": noting("metaclass")})
    methods = {name: noting(name) for name in ("__new__", "__init__", "__init_subclass__", "__str__", "__setattr__")}
    cls = metaclass("Unnamed", (Exception,), methods)
    calls.clear()
    for keys in ({"exc_type": "Unnamed"}, {"exc_type": "Other", "exc_bases": [[cls.__module__, "Unnamed"]]}):
        error = exception_from({"exc_module": cls.__module__, "exc_message": ["text"], **keys})
        assert (isinstance(error, cls), str(error), calls) == (True, "text", [])


@pytest.mark.parametrize("key", ["exc_absent", "exc_group", "exc_bases", "exc_defines"])
def test_a_malformed_correction_is_a_decode_error(key):
    with pytest.raises(DecodeError, match="malformed"):
        exception_from({"exc_type": "Other", "exc_module": "elsewhere", key: 5})


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_an_error_that_is_too_large_keeps_its_class_and_the_beginning_of_its_text(serializer):
    head = RecordHead("id", serializer=SERIALIZERS[serializer])
    record = failure_record(head, ApiError(402, "x" * 20_000), None, 1.0, "FAILURE", bytes_max=10_000)
    error = decode_record(record, {serializer}).result
    assert (isinstance(error, ApiError), str(error), hasattr(error, "status")) == (True, "402 " + "x" * 996, False)


@pytest.mark.parametrize("name", ["sqlalchemy", "pydantic"])
def test_a_status_view_shows_the_input_that_an_error_quotes_only_with_tracebacks(name):
    error = ERRORS[name]()
    with Celeriac(broker="memory://", backend="memory://", set_as_current=False) as app:
        app.backend.mark_as_failure(name, error)
        assert read_status(app, name)["result"] == str(error).splitlines()[0]
        assert "4242" not in str(read_status(app, name))
        assert "4242" in read_status(app, name, tracebacks=True)["result"]


@dataclasses.dataclass
class Declined(Exception):
    code: int
    reason: object = "unknown"


@dataclasses.dataclass(frozen=True)
class FrozenDeclined(Exception):
    code: int
    reason: object = "unknown"


@dataclasses.dataclass(slots=True)
class SlottedDeclined(Exception):
    code: int
    reason: object = "unknown"


@dataclasses.dataclass
class ExplainedDeclined(Exception):
    code: int
    reason: object = "unknown"

    def __post_init__(self):
        Exception.__init__(self, self.reason)


DATACLASSES = [Declined, FrozenDeclined, SlottedDeclined]


@pytest.mark.parametrize("serializer", ["json", "pickle"])
@pytest.mark.parametrize("cls", DATACLASSES)
def test_an_error_that_is_a_dataclass_keeps_the_fields_that_are_in_its_args(cls, serializer):
    original = cls(51, {"limit": [1, 2]})
    error = read(read(original, serializer), serializer)

    assert (error, str(error)) == (original, str(original))


@pytest.mark.parametrize("cls", DATACLASSES)
def test_a_field_in_args_that_cannot_be_encoded_arrives_as_its_repr(cls):
    reason = object()
    error = read(read(cls(51, reason)))

    assert isinstance(error, cls)
    assert (error.code, error.reason) == (51, repr(reason))


@pytest.mark.parametrize("cls", DATACLASSES)
def test_a_field_that_is_not_in_args_is_not_stored_and_shows_no_default(cls):
    original = cls(51, reason=SECRET)
    error = read(original)

    assert SECRET.encode() not in stored(original).payload
    assert (error.code, hasattr(error, "reason")) == (51, False)


def test_a_field_never_shows_the_argument_of_another_field():
    error = read(ExplainedDeclined(51, object()))

    assert (hasattr(error, "code"), hasattr(error, "reason")) == (False, False)


@pytest.mark.parametrize("record", [{"error": "quota"}, [1], {"exc_type": "KeyError", "exc_group": 1}])
def test_a_malformed_failure_raises_a_value_error_as_in_celery(record):
    with pytest.raises(DecodeError) as caught:
        exception_from(record)

    assert isinstance(caught.value, ValueError)
