"""The ``encrypted`` serializer within one process: keys, sealed headers, mixed workflows, eager mode and the sandbox."""

from __future__ import annotations

import subprocess
import sys
from base64 import urlsafe_b64encode
from dataclasses import dataclass
from datetime import datetime, timezone
from decimal import Decimal
from uuid import UUID

import pytest
from msgspec.structs import replace

from celeriac import Celeriac, chain, chord, durable, group, uuid
from celeriac._core.model.errors import SignatureError
from celeriac._core.wire.protocol2 import decode_request
from celeriac._core.wire.serialization.encryption import ENCRYPTED
from celeriac._features.durable.journals.store import StoredJournal
from celeriac._settings.serializers import accepted_content
from celeriac.exceptions import ChordError, DecodeError, EncodeError, ImproperlyConfigured
from celeriac.testing import Sandbox, start_worker
from support.waiting import WAIT_S, eventually

SECRET = "4242-planted-9797"
# Fixed, because they are part of the ids of tests, which parallel runs compare.
KEY, OTHER = urlsafe_b64encode(b"1" * 32), urlsafe_b64encode(b"2" * 32).decode()
ON = {"task_serializer": "encrypted", "result_serializer": "encrypted", "accept_content": ["encrypted"]}
SOME = {"accept_content": ["json", "encrypted"]}


@dataclass
class Card:
    number: str
    limit: Decimal


def make_app(keys=(KEY,), **settings):
    settings.setdefault("broker_url", f"memory://{uuid()}")
    app = Celeriac(uuid(), encryption_keys=keys, set_as_current=False, **settings)

    @app.task(name="echo", shared=False)
    def echo(value):
        return value

    @app.task(name="private", serializer="encrypted", shared=False)
    def private(card: Card) -> Card:
        assert isinstance(card, Card)
        return card

    return app


def waiting(app):
    return [each.message for each in app._celeriac.producer.broker().admin.peek("celery", 9)]


@pytest.mark.parametrize(
    ("keys", "settings", "advice"),
    [
        (None, {}, "encryption_keys is empty"),
        (OTHER, {}, "expected a list"),
        (OTHER.encode(), {}, "expected a list"),
        ({"new": OTHER}, {}, "expected a list"),
        ((OTHER.encode(), bytearray(OTHER.encode()[:-4])), {}, "item 1"),
        ([OTHER, OTHER[:-4]], {}, "item 1 is not 32 bytes"),
        ([None], {}, "item 0"),
        ([OTHER + "é"], {}, "item 0"),
        ([OTHER], {"result_serializer": "pickle"}, "use 'encrypted' or 'json'"),
    ],
)
def test_bad_keys_stop_senders_and_workers_and_are_not_shown(keys, settings, advice):
    with make_app(keys, **{**ON, **settings}) as app:
        for action in (lambda: app.send_task("echo", (1,)), lambda: start_worker(app).__enter__()):
            with pytest.raises(ImproperlyConfigured, match=advice) as caught:
                action()
            assert OTHER[:20] not in f"{caught.value} {caught.value.__cause__} {app.conf.humanize()} {app.bugreport()}"


def test_a_missing_cryptography_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "cryptography.fernet", None)
    with make_app(**ON) as app, pytest.raises(ImproperlyConfigured, match=r"needs cryptography.*auth"):
        app.send_task("echo", (1,))


def test_two_apps_in_one_process_read_only_what_their_own_keys_encrypt():
    with make_app([KEY], **ON) as one, make_app([OTHER], **ON) as two:
        for app in (one, two):
            app.send_task("echo", (SECRET,))
        for app, other in ((one, two), (two, one)):
            assert decode_request(waiting(app)[0], accepted_content(app.conf)).args == [SECRET]
            with pytest.raises(DecodeError, match="no key"):
                decode_request(waiting(other)[0], accepted_content(app.conf))


@pytest.mark.parametrize(
    ("field", "old", "new", "error"),
    [
        ("headers", b'"echo"', b'"private"', SignatureError),
        ("headers", b'"retries":0', b'"retries":1', SignatureError),
        ("headers", b'"task"', b'"other"', DecodeError),
        ("body", b"gAAAA", b"gAAAB", DecodeError),
    ],
)
def test_a_changed_message_is_refused(field, old, new, error):
    with make_app(**ON) as app:
        app.send_task("echo", (SECRET,))
        (message,) = waiting(app)
        with pytest.raises(error):
            decode_request(
                replace(message, **{field: getattr(message, field).replace(old, new)}), accepted_content(app.conf)
            )
        app.conf.task_protocol = 1
        with pytest.raises(EncodeError, match="task_protocol=2"):
            app.send_task("echo", (SECRET,))


def test_one_encrypted_call_or_task_stays_encrypted_in_an_app_that_otherwise_uses_json():
    with make_app(**SOME) as app:
        echo, private, card = app.tasks["echo"], app.tasks["private"], Card(SECRET, Decimal("1.50"))
        results = [
            echo.apply_async((SECRET,), serializer="encrypted"),
            private.delay(card),
            (private.s(card) | echo.s()).delay(),
            echo.apply_async((1,), link=private.si(card)),
        ]
        assert [SECRET.encode() in each.headers + each.body for each in waiting(app)] == [False] * 4
        clear = echo.delay("clear")
        with start_worker(app):
            values = [result.get(WAIT_S) for result in (*results, clear)]
        assert values == [SECRET, card, {"number": SECRET, "limit": values[2]["limit"]}, 1, "clear"]
        *records, plain = app._celeriac.result_consumer.read_many([result.id for result in (*results, clear)])
        assert [SECRET.encode() in record.payload for record in records] == [False] * 4
        assert b'"clear"' in plain.payload
        with pytest.raises(DecodeError, match="another task"):
            app._celeriac.decode_result(replace(records[0], id=results[1].id))


@pytest.mark.parametrize(
    "option", [{"fair_by": "key"}, {"ordered_by": "key"}, {"limit_by": "key", "max_concurrency": 1}]
)
def test_the_sender_computes_lanes_from_the_clear_arguments(option):
    with make_app(**ON) as app:

        @app.task(shared=False, bind=True, **option)
        def keyed(self, key, number):
            if not self.request.retries:
                raise self.retry(countdown=0)
            return number

        results = [keyed.delay(key, number) for number, key in enumerate((SECRET, SECRET, "other"))]
        lanes = {message.id: message.lane for message in waiting(app)}
        first, second, third = (lanes[result.id] for result in results)
        assert first == second != third
        assert SECRET not in repr(waiting(app))
        with start_worker(app):
            assert [result.get(WAIT_S) for result in results] == [0, 1, 2]


WORKFLOWS = {
    "chain": lambda clear, private: chain(clear(), clear(), clear(), private(), clear()),
    "chain after a group": lambda clear, private: chain(group(clear(), clear()), clear(), private()),
    "body": lambda clear, private: chord([clear(), clear() | clear()], private() | clear() | clear()),
    "header": lambda clear, private: chord([private(), clear()], clear()),
    "streamed": lambda clear, private: chord((clear() for _ in range(3)), private()),
    "errback": lambda clear, private: chain(clear(), clear().on_error(private())),
    "option": lambda clear, private: chain(clear(SECRET), clear(), clear(SECRET)).set(serializer="encrypted"),
    "map": lambda clear, private: private().type.map(private().args),
    "chunks": lambda clear, private: private().type.chunks([private().args] * 3, 2),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", WORKFLOWS)
def test_a_workflow_with_one_encrypted_task_is_encrypted_as_a_whole(name, tmp_path):
    url = f"sqlite:///{tmp_path}/q.db"
    with make_app(**SOME, broker_url=url) as app:
        echo, private = app.tasks["echo"], app.tasks["private"]
        result = WORKFLOWS[name](lambda value=1: echo.si(value), lambda: private.si(Card(SECRET, Decimal(1)))).delay()
        assert {message.content_type for message in waiting(app)} == {ENCRYPTED}
        with start_worker(app):
            result.get(WAIT_S)
        assert [
            path.name for path in tmp_path.glob("q.db*") if path.is_file() and SECRET.encode() in path.read_bytes()
        ] == []


@pytest.mark.parametrize(
    "send",
    [
        lambda clear, private: (clear() | private).delay(),
        lambda clear, private: clear().apply_async(chain=[private]),
        lambda clear, private: chain(clear(), clear(), clear(), private).apply_async(serializer="json"),
        lambda clear, private: chord([clear()], private).apply_async(serializer="json"),
        lambda clear, private: chord((clear() for _ in range(2)), private).apply_async(serializer="json"),
    ],
)
def test_no_way_of_sending_embeds_an_encrypted_step_in_the_clear(send, tmp_path):
    url = f"sqlite:///{tmp_path}/q.db"
    with make_app(**SOME, broker_url=url) as app:
        echo = app.tasks["echo"]
        send(lambda: echo.si(1), echo.si(SECRET).set(serializer="encrypted"))
        assert {message.content_type for message in waiting(app)} == {ENCRYPTED}
        assert not any(SECRET.encode() in path.read_bytes() for path in tmp_path.glob("q.db*") if path.is_file())


def test_a_sender_without_keys_refuses_a_workflow_with_an_encrypted_step():
    with make_app(None, **SOME) as app:
        clear, private = app.tasks["echo"].si(1), app.tasks["echo"].si(SECRET).set(serializer="encrypted")
        for workflow in (clear | private, chord([clear], private)):
            with pytest.raises(ImproperlyConfigured, match="encryption_keys"):
                workflow.delay()
        assert waiting(app) == []


def test_the_error_of_a_chord_is_encrypted_if_an_unknown_task_ends_it():
    with make_app(**SOME) as app:

        @app.task(shared=False, serializer="encrypted")
        def fail(value):
            raise ValueError(value)

        unknown = app.signature("unknown").set(queue="later", expires=0.001)
        result = chord([fail.s(SECRET), unknown], app.tasks["echo"].s()).delay()
        with start_worker(app, queues=["celery"]):
            result.parent.results[0].get(WAIT_S, propagate=False)
        with start_worker(app, queues=["later"]):
            eventually(result.ready, WAIT_S)
        assert SECRET in str(result.result)
        assert SECRET.encode() not in app._celeriac.result_consumer.read_many([result.id])[0].payload


@pytest.mark.parametrize("keys", [None, [KEY]])
def test_a_clear_value_that_looks_like_an_encrypted_result_is_returned(keys):
    text = "celeriac-encrypted:id:text"
    values = [text, {"exc_module": "celeriac.encrypted", "exc_message": [text]}]
    with make_app(keys) as app, Sandbox(app) as sandbox:
        echo = app.tasks["echo"]
        results = [*map(echo.delay, values), chord([*map(echo.s, values)], echo.s()).delay()]
        sandbox.drain()
        assert [result.get() for result in results] == [*values, values]


def test_the_recorded_text_of_an_error_is_encrypted(caplog):
    with make_app(**SOME) as app, Sandbox(app):

        @app.task(shared=False, serializer="encrypted")
        def fail(value):
            raise subprocess.CalledProcessError(returncode=2, cmd=value)

        result = fail.delay(SECRET)
        assert SECRET in str(result.get(propagate=False))
        assert SECRET.encode() not in app._celeriac.result_consumer.read_many([result.id])[0].payload
        assert SECRET not in caplog.text


def test_an_argsrepr_does_not_make_a_task_encrypted(caplog):
    with make_app(None) as app, Sandbox(app) as sandbox:

        @app.task(shared=False)
        def fail(value):
            raise ValueError(value)

        fail.apply_async(("the reason",), argsrepr="<encrypted>")
        sandbox.drain()
        assert "ValueError: the reason" in caplog.text


def test_a_clear_durable_call_can_continue_on_a_worker_that_has_no_keys_yet():
    with make_app(**SOME) as app, Sandbox(app) as sandbox:

        @app.task(shared=False, durable=True)
        def caller():
            durable.call("call", app.tasks["echo"].s(1))
            durable.wait_for("never")

        result = caller.delay()
        sandbox.drain()
        stored = StoredJournal(app, result.id)
        stored.read()
        assert stored.steps["call"].payload.content_type == "application/json"


@pytest.mark.parametrize("mode", ["sandbox", "eager", "eager without serializing"])
def test_typed_values_models_and_workflows_work_as_with_json(mode):
    value = [Decimal("1.5"), UUID(int=1), datetime(2020, 1, 1, tzinfo=timezone.utc), b"\xff"]
    with make_app(**ON, task_always_eager=mode != "sandbox", task_eager_serializes=mode == "eager") as app:
        echo, card = app.tasks["echo"], Card(SECRET, Decimal(2))

        def send():
            return echo.delay(value), app.tasks["private"].delay(card), chord([echo.s(1)], echo.s()).delay()

        if mode == "sandbox":
            with Sandbox(app) as sandbox:
                results = send()
                sandbox.assert_sent(echo, (value,))
                sandbox.drain()
                assert [result.get() for result in results] == [value, card, [1]]
        else:
            assert [result.get() for result in send()] == [value, card, [1]]
        with pytest.raises(EncodeError, match=r"args\[0\]"):
            echo.delay(object())


def test_results_in_the_clear_can_be_refused():
    settings = {
        "broker_url": f"memory://{uuid()}",
        "accept_content": ["json", "encrypted"],
        "result_require_encryption": True,
    }
    with make_app(**settings) as app, pytest.raises(ImproperlyConfigured, match="result_serializer='encrypted'"):
        app.tasks["echo"].delay(1).get(timeout=1)
    with (
        make_app(**settings, result_serializer="encrypted") as app,
        make_app(broker_url=settings["broker_url"]) as other,
    ):
        other.backend.store_result("forged", 1, "SUCCESS")
        with pytest.raises(DecodeError, match="result_require_encryption"):
            app.AsyncResult("forged").get(timeout=WAIT_S)
        echo = app.tasks["echo"]
        revoked = echo.apply_async((1,), countdown=600)
        revoked.revoke()
        assert type(revoked.result).__name__ == "TaskRevokedError"
        honest = chord([echo.s(1), echo.s(2)], echo.s()).delay()
        assert app.GroupResult.restore(honest.parent.save().id) == honest.parent
        clear = other.tasks["echo"]
        mixed = chord([clear.s(1).set(queue="other"), clear.s(2)], clear.s(), app=other).delay()
        with start_worker(other, perform_ping_check=False, queues=["other"]):
            eventually(lambda: other.AsyncResult(mixed.parent[0].id).ready(), WAIT_S)
        with start_worker(app, perform_ping_check=False):
            assert honest.get(timeout=WAIT_S) == [1, 2]
            with pytest.raises(ChordError, match="result_require_encryption"):
                mixed.get(timeout=WAIT_S)
