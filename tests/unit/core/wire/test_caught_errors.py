"""A recorded exception keeps what an ``except`` clause looks at."""

import builtins
import enum
import errno
import json
import subprocess
import sys
from dataclasses import dataclass
from decimal import Decimal
from typing import NamedTuple

import msgspec
import pydantic
import pytest

from celeriac._core.wire.exceptions import caught_error_from, caught_error_record
from celeriac._core.wire.serialization.serializers import JSON, SERIALIZERS


class Reason(enum.Enum):
    FRAUD = "fraud"


@dataclass(frozen=True)
class Card:
    reason: Reason


class Limit(msgspec.Struct):
    amounts: tuple[int, ...]


class Customer(pydantic.BaseModel):
    reason: Reason


class Point(NamedTuple):
    x: int


class DeclinedError(Exception):
    def __init__(self, reason):
        super().__init__(f"declined: {reason}")
        self.reason = reason


class SlottedError(Exception):
    __slots__ = ("code", "unset")

    def __init__(self, *, code):
        super().__init__()
        self.code = code

    def __str__(self):
        return f"code {self.code}"


def round_trip(error, serializer=JSON):
    return caught_error_from(serializer.loads(serializer.dumps(caught_error_record(error, serializer.dumps))))


@pytest.mark.parametrize("serializer", ["json", "pickle"])
@pytest.mark.parametrize(
    "value",
    [
        Reason.FRAUD,
        Card(Reason.FRAUD),
        Limit((1, 2)),
        Customer(reason=Reason.FRAUD),
        Point(1),
        (1, [2, (3,)]),
        {Reason.FRAUD},
        frozenset({Card(Reason.FRAUD)}),
        {1: {(2, 3): [Reason.FRAUD]}, "1": Decimal("1.10")},
        ["plain", "looks like a tag"],
        KeyError(Reason.FRAUD),
        None,
    ],
    ids=repr,
)
def test_arguments_and_attributes_keep_their_types(value, serializer):
    assert repr(round_trip(DeclinedError(value), SERIALIZERS[serializer]).reason) == repr(value)
    assert repr(round_trip(ValueError(value), SERIALIZERS[serializer]).args) == repr((value,))


@pytest.mark.parametrize(
    ("error", "names"),
    [
        (Exception("plain"), []),
        (DeclinedError(Reason.FRAUD), ["reason"]),
        (SlottedError(code=Reason.FRAUD), ["code"]),
        (KeyError((1, 2)), []),
        (FileNotFoundError(errno.ENOENT, "missing", "a.txt"), ["errno", "strerror", "filename", "filename2"]),
        (ConnectionError("refused"), ["errno", "filename"]),
        (ImportError("missing", name="shop"), ["name"]),
        (UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid"), ["object", "start", "reason"]),
        (json.JSONDecodeError("invalid", "{", 1), ["pos", "msg"]),
        (subprocess.CalledProcessError(returncode=2, cmd=["ls"]), ["returncode", "cmd"]),
    ],
    ids=repr,
)
def test_an_error_keeps_its_class_its_text_and_its_fields(error, names):
    rebuilt = round_trip(error)
    assert type(rebuilt) is type(error)
    assert str(rebuilt) == str(error)
    for name in ("args", *names):
        assert getattr(rebuilt, name) == getattr(error, name)


if sys.version_info >= (3, 11):

    def test_an_exception_group_keeps_its_members():
        rebuilt = round_trip(builtins.ExceptionGroup("both", [DeclinedError(Reason.FRAUD), KeyError(1)]))
        declined, others = rebuilt.split(DeclinedError)
        assert declined.exceptions[0].reason is Reason.FRAUD
        assert repr(others) == "ExceptionGroup('both', [KeyError(1)])"


def test_classes_that_are_not_loaded_give_their_bases_and_plain_values():
    class Local(enum.Enum):
        ONE = 1

    class LocalError(DeclinedError):
        pass

    rebuilt = caught_error_from(caught_error_record(LocalError(Local.ONE), JSON.dumps) | {"exc_module": "elsewhere"})
    assert isinstance(rebuilt, DeclinedError)
    assert not isinstance(rebuilt, LocalError)
    assert (type(rebuilt).__name__, str(rebuilt)) == ("LocalError", "declined: Local.ONE")
    assert rebuilt.reason == 1


def test_a_record_cannot_instantiate_a_class_that_is_no_enum_or_model():
    record = caught_error_record(DeclinedError(Reason.FRAUD), JSON.dumps)
    record["attributes"]["reason"] = ["class", ["plain", "1"], "decimal", "Decimal"]
    assert caught_error_from(record).reason == "1"


def test_what_cannot_be_encoded_is_left_out_or_becomes_text():
    error = ValueError(range(3))
    error.response = object()
    error.cycle = [error]
    error.status = 402
    rebuilt = round_trip(error)
    assert rebuilt.args == ("range(0, 3)",)
    assert vars(rebuilt) == {"status": 402}


def test_the_causes_are_kept_up_to_a_cycle():
    error = RuntimeError()
    error.__cause__ = KeyError("card")
    error.__cause__.__cause__ = error
    cause = round_trip(error).__cause__
    assert (repr(cause), cause.__cause__) == ("KeyError('card')", None)
