"""Errors that their constructors cannot make again from `args`, as applications and libraries raise them."""

import builtins
import io
import subprocess
import sys
import urllib.error
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import httpx
import psycopg
import pydantic
import pytest
import requests
import sqlalchemy as sa
from botocore.errorfactory import ClientExceptionsFactory
from botocore.exceptions import EndpointConnectionError
from botocore.model import ServiceModel
from django.core.exceptions import ValidationError
from starlette.exceptions import HTTPException

from celeriac.exceptions import WaitTimeout

SECRET = "only-in-an-attribute"
URL = "https://shop.example/pay"


class OrderGone(Exception):
    def __init__(self, order):
        super().__init__(f"order {order} is gone")
        self.order = order


class ApiError(Exception):
    def __init__(self, status=500, detail="internal error", token=None):
        self.status = status
        self.detail = detail
        self.token = token

    def __str__(self):
        return f"{self.status} {self.detail}"


class Busy(Exception):
    retryable = False

    def __init__(self, text, **attributes):
        super().__init__(text)
        vars(self).update(attributes)


class Slotted(Exception):
    __slots__ = ("code",)

    def __init__(self, *, code=None):
        self.code = code


@dataclass(frozen=True)
class Frozen(Exception):
    code: int

    def __str__(self):
        return f"code {self.code}"


class Label(pydantic.BaseModel):
    number: int


def new_s3_exceptions():
    """Return what a client of a new session has as `exceptions`."""
    shapes = {name: {"type": "structure", "members": {}, "exception": True} for name in ("NoSuchKey", "NoSuchBucket")}
    model = ServiceModel({"metadata": {"serviceFullName": "S3"}, "shapes": shapes}, "s3")
    return ClientExceptionsFactory().create_client_exceptions(model)


def no_such_key(exceptions):
    return exceptions.NoSuchKey({"Error": {"Code": "NoSuchKey", "Message": "gone"}, "Token": SECRET}, "GetObject")


def _raised_by(function, *args):
    try:
        function(*args)
    except Exception as error:
        return error
    raise AssertionError(function)


def _query():
    with sa.create_engine("sqlite://", poolclass=sa.NullPool).connect() as connection:
        connection.execute(sa.text("SELECT * FROM orders WHERE card = :card"), {"card": "4242"})


def _requests_response():
    response = requests.Response()
    response.status_code = 402
    response.url = URL
    response.headers["Token"] = SECRET
    return response


def _local_class():
    class Local(LookupError):
        def __str__(self):
            return "made by a function"

    return Local


_s3_exceptions = cache(new_s3_exceptions)


def _validation_error():
    if pydantic.VERSION.startswith("2.6."):  # as under Wine
        pytest.skip("the error of this pydantic has no constructor, and cannot be subclassed")
    return _raised_by(Label.model_validate, {"card": "4242"})


ERRORS = {
    "built message": lambda: OrderGone(7),
    "keywords": lambda: ApiError(status=402, detail="card declined", token=SECRET),
    "positional": lambda: ApiError(402, "card declined"),
    "class default": lambda: Busy("later", retryable=True),
    "slots": lambda: Slotted(code=7),
    "frozen dataclass": lambda: Frozen(code=7),
    "local class": _local_class(),
    "tuple key": lambda: KeyError((1, 2)),
    "file": lambda: _raised_by(Path("no-prices.csv").read_text),
    "subprocess": lambda: subprocess.CalledProcessError(returncode=2, cmd=["ls"]),
    "urllib": lambda: urllib.error.HTTPError(URL, 402, "Payment Required", {}, io.BytesIO()),
    "celeriac": lambda: WaitTimeout("late"),
    "pydantic": _validation_error,
    "botocore": lambda: no_such_key(_s3_exceptions()),
    "botocore keywords": lambda: EndpointConnectionError(endpoint_url=URL),
    "httpx": lambda: _raised_by(httpx.Response(402, request=httpx.Request("GET", URL)).raise_for_status),
    "requests": lambda: _raised_by(_requests_response().raise_for_status),
    "requests json": lambda: _raised_by(_requests_response().json),
    "sqlalchemy": lambda: _raised_by(_query),
    "psycopg": lambda: _raised_by(psycopg.connect, "host=/nowhere"),
    "django": lambda: ValidationError("%(n)s is odd", code="odd", params={"n": 7}),
    "django fields": lambda: ValidationError({"number": [ValidationError("is odd", code="odd")]}),
    "starlette": lambda: HTTPException(status_code=402, detail="card declined", headers={"Token": SECRET}),
}
if sys.version_info >= (3, 11):
    ERRORS["group"] = lambda: builtins.ExceptionGroup("both", [OrderGone(7), KeyError(1)])


def assert_same_error(error, original):
    """Assert that the class and the text are the original's, and that no plain attribute has another value."""
    assert isinstance(error, type(original))
    assert (type(error).__name__, str(error)) == (type(original).__name__, str(original))
    for name in {*vars(original), "code", "filename"} - {"_pgconn"}:  # pickling clears that on psycopg's original
        expected = getattr(original, name, None)
        value = getattr(error, name, expected)
        is_empty_field = name == "filename" and value is None
        if isinstance(value, (str, int, type(None))) and not is_empty_field:
            assert value == expected, name
    for pair in zip(getattr(error, "exceptions", ()), getattr(original, "exceptions", ()), strict=True):
        assert_same_error(*pair)
