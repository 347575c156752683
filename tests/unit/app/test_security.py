"""Signed messages: what is signed, by whom, and what is refused."""

from __future__ import annotations

import json
import os
from base64 import b64decode, b64encode
from datetime import datetime, timedelta, timezone

import pytest

pytest.importorskip("cryptography", reason="signed messages need cryptography")

from msgspec.structs import replace

from celeriac import Celeriac
from celeriac._core.model.calls.call import Call
from celeriac._core.model.errors import ContentDisallowed, DecodeError
from celeriac._core.wire.protocol2 import decode_request, encode_call
from celeriac._core.wire.serialization.registry import SERIALIZERS, enable_insecure_serializers, unregister
from celeriac._core.wire.serialization.serializers import load_body
from celeriac.exceptions import CeleriacWarning, EncodeError, ImproperlyConfigured, SecurityError
from support.signers import make_signer


@pytest.fixture(scope="module")
def signers(tmp_path_factory):
    folder = tmp_path_factory.mktemp("signers")
    return {name: make_signer(folder, name) for name in ("ada", "eve")}


@pytest.fixture
def secure():
    """Makes an app that signs."""

    def make(signer, **options):
        settings = signer.settings(**options.pop("settings", {}))
        app = Celeriac("secure", broker="memory://", set_as_current=False, **settings)
        app.setup_security(**options)
        return app

    return make


@pytest.fixture(autouse=True)
def _restore_serializers():
    """Undo `setup_security`, which changes the serializers of the whole process even if it then fails."""
    yield
    if "auth" in SERIALIZERS:
        unregister("auth")
    enable_insecure_serializers()


CALL = Call(
    id="1",
    task="shop.ship",
    queue="celery",
    args=(7,),
    kwargs={"to": "Wien"},
    serializer="auth",
    eta=datetime(2031, 1, 2, 3, 4, 5, 678901, timezone.utc),
    expires=datetime(2031, 2, 2, tzinfo=timezone.utc),
    time_limit_s=10.5,
    group="g",
    group_index=3,
    headers={"trace": ["a", 1]},
    stamped_headers=["s"],
    stamps={"s": (1, 2)},
    reply_to="me",
)


def changed(message, **headers):
    """The message with other headers over the same body."""
    return replace(message, headers=json.dumps({**json.loads(message.headers), **headers}).encode())


def test_a_signed_call_survives_a_round_trip(signers, secure):
    secure(signers["ada"])
    message = encode_call(CALL)
    assert (message.content_type, message.content_encoding) == ("application/data", "utf-8")
    fields = decode_request(message, {"auth"})
    assert (fields.task, list(fields.args), fields.kwargs, fields.eta) == (CALL.task, [7], CALL.kwargs, CALL.eta)
    assert fields.headers == {"trace": ["a", 1]}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("header", "value"),
    [
        ("task", "shop.refund"),
        ("id", "2"),
        ("eta", None),
        ("expires", "2040-01-01T00:00:00+00:00"),
        ("timelimit", [None, None]),
        ("group_index", 4),
        ("root_id", "3"),
        ("retries", 2),
        ("stamps", {"s": [1, 3]}),
        ("trace", "b"),
    ],
)
def test_a_header_that_was_changed_on_the_way_is_named(signers, secure, header, value):
    secure(signers["ada"])
    named = {"timelimit": "time_limit_s", "trace": "headers"}.get(header, header)
    with pytest.raises(SecurityError, match=f"^{named} was changed in transit: signed as"):
        decode_request(changed(encode_call(CALL), **{header: value}), {"auth"})


def test_relative_key_files_are_found_after_a_change_of_directory(signers, secure, monkeypatch, tmp_path):
    settings = signers["ada"].settings()
    files = ("security_key", "security_certificate", "security_cert_store")
    monkeypatch.chdir(os.path.dirname(settings["security_key"]))  # noqa: PTH120
    settings |= {name: os.path.relpath(settings[name]) for name in files}
    app = Celeriac("secure", broker="memory://", set_as_current=False, **settings)
    monkeypatch.chdir(tmp_path)
    app.setup_security()
    assert decode_request(encode_call(CALL), {"auth"}).task == CALL.task


def test_unsigned_headers_are_hidden_from_the_task(signers, secure):
    secure(signers["ada"])
    fields = decode_request(changed(encode_call(CALL), is_admin=True), {"auth"})
    assert fields.headers == {"trace": ["a", 1]}


def test_a_body_that_was_changed_is_refused(signers, secure):
    secure(signers["ada"])
    body = b64encode(b64decode(encode_call(CALL).body).replace(b"Wien", b"Graz"))
    with pytest.raises(SecurityError, match=r"signature of 'ada .*' does not match the body"):
        load_body(body, "application/data", accept={"auth"})


@pytest.mark.parametrize("body", [b"", b"plain", b64encode(b"\0\1" * 4), b64encode(b"a\0\1b"), "ä".encode()])
def test_an_unsigned_message_is_refused(signers, secure, body):
    secure(signers["ada"])
    with pytest.raises(SecurityError, match=r"not a signed message|not in security_cert_store"):
        load_body(body, "application/data", accept={"auth"})
    with pytest.raises(ContentDisallowed):
        load_body(b"[[], {}, {}]", "application/json", accept={"auth"})


def test_a_signer_is_trusted_only_if_its_certificate_is_in_the_store(signers, secure, tmp_path):
    stranger = make_signer(tmp_path, "stranger")
    secure(stranger)
    message = encode_call(CALL)
    secure(signers["ada"])
    with pytest.raises(SecurityError, match=r"signed by 'stranger .*add it if you trust it"):
        decode_request(message, {"auth"})
    stranger.trusts(signers["ada"])
    signers["eve"].trusts(stranger)
    secure(signers["eve"])
    assert decode_request(message, {"auth"}).task == CALL.task


@pytest.mark.slow
def test_an_expired_certificate_is_reported_and_its_messages_are_refused(signers, secure, tmp_path, monkeypatch):
    old = make_signer(tmp_path, "old", days=-1)
    with pytest.raises(SecurityError, match=r"has expired; renew the certificate"):
        secure(old)
    reader = make_signer(tmp_path, "reader")
    brief = make_signer(tmp_path, "brief", days=1)
    reader.trusts(brief)
    secure(brief)
    message = encode_call(CALL)
    secure(reader)
    trusted = SERIALIZERS["auth"]._trusted
    name = next(name for name in trusted if name.startswith("brief"))
    trusted[name] = replace(trusted[name], ends_at=datetime.now(timezone.utc) - timedelta(days=1))
    with pytest.raises(SecurityError, match=r"signed by 'brief .*', whose certificate expired on"):
        decode_request(message, {"auth"})
    reader.trusts(old)
    with pytest.warns(CeleriacWarning, match=r"certificate 'old .*has expired: messages signed with it are rejected"):
        secure(reader)


def test_a_worker_can_insist_on_signed_headers(signers, secure):
    secure(signers["ada"])
    bare = replace(encode_call(CALL), body=SERIALIZERS["auth"].dumps([[7], {}, {}]))
    assert decode_request(bare, {"auth"}).args == [7]
    secure(signers["ada"], settings={"security_signed_headers": True})
    with pytest.raises(SecurityError, match=r"headers are not signed.*security_signed_headers=False"):
        decode_request(bare, {"auth"})
    assert decode_request(encode_call(CALL), {"auth"}).args == [7]


def test_the_signed_body_is_read_by_the_accept_list_of_the_setup(signers, secure):
    secure(signers["ada"], serializer="pickle", allowed_serializers=["pickle"])
    body = encode_call(CALL).body
    assert load_body(body, "application/data", accept={"auth"})[0] == (7,)
    secure(signers["ada"])
    with pytest.raises(ContentDisallowed, match=r"refused to read content type 'pickle'"):
        load_body(body, "application/data", accept={"auth"})
    with pytest.raises(EncodeError, match=r"'pickle' is disabled"):
        encode_call(replace(CALL, serializer="pickle"))


def test_a_header_that_would_stand_for_one_of_the_message_is_refused(signers, secure):
    secure(signers["ada"])
    with pytest.raises(EncodeError, match=r"headers: 'eta' is a standard header"):
        encode_call(replace(CALL, headers={"eta": "2040-01-01"}))


def test_setup_security_names_the_missing_or_invalid_setting(signers, tmp_path):
    ada, eve = signers["ada"], signers["eve"]

    def setup(**settings):
        Celeriac("wrong", broker="memory://", set_as_current=False, **settings).setup_security()

    with pytest.raises(ImproperlyConfigured, match=r"task_serializer='auth' and accept_content="):
        setup(**ada.settings(accept_content=["json", "auth"]))
    with pytest.raises(ImproperlyConfigured, match=r"needs security_cert_store"):
        setup(**ada.settings(security_cert_store=None))
    with pytest.raises(ImproperlyConfigured, match=r"security_key: .*cannot be read: No such file"):
        setup(**ada.settings(security_key=str(tmp_path / "none")))
    with pytest.raises(SecurityError, match=r"does not belong to the key"):
        setup(**ada.settings(security_certificate=str(eve.certificate)))
    with pytest.raises(SecurityError, match=r"cannot be read as a private key"):
        setup(**ada.settings(security_key=str(ada.certificate)))
    with pytest.raises(SecurityError, match=r"not an X.509 certificate"):
        setup(**ada.settings(security_cert_store=str(ada.key)))
    with pytest.raises(SecurityError, match=r"no certificate matches"):
        setup(**ada.settings(security_cert_store=str(tmp_path / "*.crt")))
    with pytest.raises(ImproperlyConfigured, match=r"unknown hash 'sha13'"):
        setup(**ada.settings(security_digest="sha13"))


def test_a_key_may_have_a_password(secure, tmp_path):
    locked = make_signer(tmp_path, "locked", password=b"open sesame")
    with pytest.raises(SecurityError, match=r"cannot be read as a private key"):
        secure(locked)
    secure(locked, settings={"security_key_password": "open sesame"})
    assert decode_request(encode_call(CALL), {"auth"}).args == [7]


def test_auth_without_its_setup_says_what_to_call():
    with pytest.raises(EncodeError, match=r"call app.setup_security"):
        encode_call(CALL)
    with pytest.raises(DecodeError, match=r"no serializer reads content type 'application/data'"):
        load_body(b"", "application/data", accept={"application/data"})


@pytest.mark.parametrize(("inner", "kind"), [("json", "earlier_step"), ("pickle", "not_found")])
def test_the_step_that_a_signed_workflow_waits_for_is_found_unless_reading_it_could_run_code(
    signers, secure, inner, kind
):
    with secure(signers["ada"], serializer=inner, allowed_serializers=[inner]) as app:
        step = app.task(name="step")(lambda: None)
        result = (step.si().set(countdown=600) | step.si()).delay()

        assert app.operations.tasks.why(result.id).kind == kind
