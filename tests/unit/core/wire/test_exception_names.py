"""Our exceptions and Celery's are the same on the wire, as data and in pickles, written and read."""

import json
import pickle
import pickletools

import pytest

from celeriac import exceptions
from celeriac._core.model import errors
from celeriac._core.wire.exceptions import (
    OWN_MODULE,
    READ_AS,
    WRITTEN_AS,
    MalformedRecord,
    exception_from,
    exception_record,
    name_to_import,
)
from celeriac._core.wire.records import RecordHead, decode_record, encode_failure
from celeriac._core.wire.serialization.serializers import SERIALIZERS

PICKLE = SERIALIZERS["pickle"]

CELERIAC_ONLY = frozenset(
    {
        errors.BackendMisconfigured,
        errors.BackendRejected,
        errors.BackendUnavailable,
        errors.BlockingCallWarning,
        errors.BrokerMisconfigured,
        errors.BrokerRejected,
        errors.BrokerUnavailable,
        errors.BundleClosed,
        errors.CallRefused,
        errors.CertificateExpired,
        errors.DiskFull,
        errors.Interruption,
        errors.OutcomeExpired,
        errors.TaskIdConflict,
        errors.InvalidArgument,
        errors.JournalLost,
        errors.JournalMismatch,
        errors.TransactionBroken,
        errors.KeyMissing,
        errors.LoginRefused,
        errors.AccessDenied,
        errors.MemoryLimitExceeded,
        errors.MissingDependency,
        errors.NotFound,
        errors.NoStateStore,
        errors.NoEffectWarning,
        errors.Replaced,
        errors.RightMissing,
        errors.SchemaMissing,
        errors.SchemaTooNew,
        errors.SignatureError,
        errors.StateStoreMisconfigured,
        errors.UnknownOption,
        errors.WaitTimeout,
    }
)
"""Exceptions without a counterpart in Celery."""

CELERYS = {
    "celery.exceptions": (
        "AlreadyRegistered AlwaysEagerIgnored BackendError CeleryError CeleryWarning ChordError DuplicateTaskNameWarning "
        "Ignore ImproperlyConfigured IncompleteStream InvalidTaskError MaxRetriesExceededError NotRegistered QueueNotFound Reject Retry "
        "SecurityError TaskError TaskPredicate TaskRevokedError TimeoutError WorkerShutdown WorkerTerminate"
    ),
    "kombu.exceptions": "ContentDisallowed DecodeError EncodeError OperationalError",
    "billiard.exceptions": "SoftTimeLimitExceeded Terminated TimeLimitExceeded WorkerLostError",
}
NAMES = [(module, name) for module, listed in CELERYS.items() for name in listed.split()]
SINCE = [("celery.exceptions", name) for name in CELERYS["billiard.exceptions"].split()]

ARGUMENTS = {"Retry": ("why", None, 3), "Reject": ("why", True), "UnpickleableExceptionWrapper": ("m", "C", ["a"], "t")}


def an(name):
    return getattr(exceptions, name)(*ARGUMENTS.get(name, ("why", 7)))


def globals_in(data):
    """(module, name) of each class that a pickle imports."""
    found, texts = [], []
    for opcode, argument, _ in pickletools.genops(data):
        if opcode.name == "GLOBAL":
            found.append(tuple(argument.split(" ")))
        elif opcode.name == "STACK_GLOBAL":
            found.append(tuple(texts[-2:]))
        elif "UNICODE" in opcode.name:
            texts.append(argument)
    return found


def as_written_by_celery(module, name, args):
    """A pickle of an exception that this process could not make: protocol 2, by hand."""
    arguments = pickle.dumps(args, protocol=2)[2:-1]
    return b"\x80\x02c" + f"{module}\n{name}\n".encode() + arguments + b"R."


@pytest.mark.parametrize(("module", "name"), NAMES)
def test_an_exception_is_written_under_the_name_that_celery_writes(module, name):
    record = exception_record(an(name), json.dumps)
    assert (record["exc_module"], record["exc_type"]) == (module, name)
    data = PICKLE.dumps({"result": an(name)})
    assert (module, name) in globals_in(data)
    assert b"celeriac" not in data


@pytest.mark.parametrize(("module", "name"), [*NAMES, *SINCE])
def test_the_name_that_celery_writes_is_read_as_our_exception(module, name):
    args = ARGUMENTS.get(name, ("why", 7))
    read = exception_from({"exc_type": name, "exc_message": [*args], "exc_module": module})
    assert type(read) is getattr(exceptions, name)
    assert read.args == args
    loaded = PICKLE.loads(as_written_by_celery(module, name, args))
    assert type(loaded) is getattr(exceptions, name)
    assert loaded.args == args


@pytest.mark.parametrize("serializer", ["json", "pickle", "yaml", "msgpack"])
@pytest.mark.parametrize("name", [name for _, name in NAMES])
def test_a_failure_record_comes_back_as_the_same_exception(name, serializer):
    head = RecordHead("id", serializer=SERIALIZERS[serializer])
    meta = decode_record(encode_failure(head, an(name), None, 1.0), {serializer})
    assert type(meta.result) is getattr(exceptions, name)
    assert [*meta.result.args] == [*an(name).args]


@pytest.mark.parametrize("cls", sorted(CELERIAC_ONLY, key=lambda cls: cls.__name__))
def test_an_exception_that_celery_lacks_keeps_its_name_in_json_and_pickles_as_its_nearest_base(cls):
    record = exception_record(cls("why"), json.dumps)
    assert (record["exc_module"], record["exc_type"]) == (OWN_MODULE, cls.__name__)
    assert type(exception_from(record)) is cls
    data = PICKLE.dumps(cls("why"))
    assert name_to_import(cls) in globals_in(data)
    nearest = READ_AS.get(name_to_import(cls), Exception)
    assert isinstance(PICKLE.loads(data), nearest)
    assert issubclass(cls, nearest)


def test_every_exception_of_ours_is_in_the_table():
    ours = {cls for (module, _), cls in READ_AS.items() if module == OWN_MODULE}
    assert ours | {MalformedRecord} == set(WRITTEN_AS) | CELERIAC_ONLY
    assert not set(WRITTEN_AS) & CELERIAC_ONLY
    assert {name for name in WRITTEN_AS.values() if name[0] in CELERYS} == set(NAMES)


def test_an_exception_of_celery_that_we_lack_is_read_as_a_new_class_of_its_name():
    for read in (
        PICKLE.loads(as_written_by_celery("celery.exceptions", "ALaterError", ("why",))),
        exception_from({"exc_type": "ALaterError", "exc_message": ["why"], "exc_module": "celery.exceptions"}),
    ):
        assert (type(read).__module__, type(read).__name__) == ("celery.exceptions", "ALaterError")
        assert read.args == ("why",)


def test_text_that_looks_like_a_name_in_a_pickle_is_left_alone():
    text = "celeriac.exceptions\nRetry\n"
    value = [exceptions.Retry(text, ValueError(text), 3), text, text.encode(), {text: "ccelery.exceptions\nRetry\n"}]
    back = PICKLE.loads(PICKLE.dumps(value))
    assert back[1:] == value[1:]
    assert (back[0].message, back[0].exc.args, back[0].when) == (text, (text,), 3)


def test_a_cause_of_ours_within_an_exception_is_named_as_celery_does_too():
    inner = exceptions.SoftTimeLimitExceeded(3)
    data = PICKLE.dumps(exceptions.Retry("again", inner, 1))
    assert ("billiard.exceptions", "SoftTimeLimitExceeded") in globals_in(data)
    assert type(PICKLE.loads(data).exc) is exceptions.SoftTimeLimitExceeded


def test_an_exception_that_could_not_be_pickled_is_wrapped_under_celerys_name():
    class Local(Exception):
        def __init__(self, a, b):
            super().__init__(a)

    head = RecordHead("id", serializer=PICKLE)
    record = encode_failure(head, Local(1, 2), None, 1.0)
    assert ("celery.utils.serialization", "UnpickleableExceptionWrapper") in globals_in(record.payload)
    assert isinstance(decode_record(record, {"pickle"}).result, Local)
