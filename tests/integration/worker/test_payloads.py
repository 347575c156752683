"""What strangers write into messages, and what is too large for them, through real stores: refused with its reason, or
carried; the worker and its other tasks go on."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from celeriac import Celeriac, chain, chord
from celeriac._client.blobs import make_blobs
from celeriac._core.model.calls.call import Call
from celeriac._core.model.message import Message
from celeriac._core.model.stores.blobs import BLOB
from celeriac._core.model.workflows.chords import HeaderResult
from celeriac._core.wire.chords import sign_part
from celeriac._core.wire.protocol2 import decode_request, encode_call
from celeriac._core.wire.serialization.serializers import SERIALIZERS
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.client.url import RedisAddress
from celeriac.exceptions import ChordError, DecodeError
from support.mutations import examples, mutated_json
from support.waiting import eventually
from support.workers import Site

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]

PROGRAM = """
import time
from pathlib import Path

from celeriac import Celeriac

app = Celeriac("payload_jobs", set_as_current=False, **{settings!r})
if "security_key" in {settings!r}:
    app.setup_security()


@app.task(name="t.same")
def same(value):
    return value


@app.task(bind=True, name="t.again")
def again(self, value):
    if self.request.retries == 0:
        raise self.retry(countdown=0)
    return value


@app.task(bind=True, name="t.troubled")
def troubled(self, value, folder):
    if self.request.retries == 0:
        raise self.retry(countdown=0)
    if not Path(folder, "running").exists():
        Path(folder, "running").touch()
        time.sleep(600)
    if not Path(folder, "repaired").exists():
        raise LookupError("not repaired")
    return value
"""


def dead_reasons(site: Site, count: int) -> dict[str, str]:
    """Wait for `count` dead letters, and return their reasons by task id."""
    broker: Any = site.app._celeriac.producer.broker()
    eventually(lambda: len(broker.admin.dead(None, 100)) >= count, 30)
    return {letter.message.id: letter.reason for letter in broker.admin.dead(None, 100)}


@pytest.fixture(params=["sqlite", "redis", "rabbitmq"])
def addresses(request: pytest.FixtureRequest, tmp_path: Path) -> dict[str, str]:
    """Of a broker and of a place for results."""
    if request.param == "sqlite":
        return {"broker": f"sqlite:///{tmp_path}/celeriac.db"}
    results = request.getfixturevalue("redis_url")
    return {
        "broker": results if request.param == "redis" else request.getfixturevalue("rabbit_url"),
        "backend": results,
    }


@pytest.fixture
def make_site(tmp_path: Path) -> Iterator[Callable[..., Site]]:
    made: list[Site] = []

    def make(**settings: Any) -> Site:
        (tmp_path / "payload_jobs.py").write_text(PROGRAM.format(settings=settings))
        made.append(Site(tmp_path, "payload_jobs", client=Celeriac("client", set_as_current=False, **settings)))
        made[-1].start_worker("-c", "2")
        return made[-1]

    yield make
    for site in made:
        site.close()


class Trap:
    """Fails the task with another error than the expected one, if it is ever unpickled."""

    def __reduce__(self) -> tuple[Any, ...]:
        return int, ("was unpickled",)


def hostile() -> dict[str, tuple[dict[str, Any], str]]:
    """What is wrong with a message, and why it is refused."""
    return {
        "pickle": (
            {"body": SERIALIZERS["pickle"].dumps([[Trap()], {}, {}]), "content_type": "application/x-python-serialize"},
            "refused to read content type 'pickle'.*accept_content",
        ),
        "unknown-type": ({"content_type": "application/x-unheard-of"}, "refused to read content type"),
        "unknown-compression": ({"headers": {"compression": "x-rot13"}}, "unknown compression 'x-rot13'"),
        "large-headers": (
            {"headers": {"compression": "x" * (1 << 20)}},
            "headers have 10[0-9]+ bytes; at most 1048576",
        ),
        "no-blob": ({"body": b"{}", "content_type": BLOB}, "cannot be read from the blob store"),
        **dict(generated()),
    }


def generated() -> Iterator[tuple[str, tuple[dict[str, Any], str]]]:
    """Mutations of a valid body that cannot be decoded, each with the decoder's reason."""
    for number, body in enumerate(examples(mutated_json(told("valid").body), 25)):
        try:
            decode_request(told("valid", body=body))
        except DecodeError as exc:
            yield f"generated-{number}", ({"body": body}, re.escape(str(exc)))


def told(name: str, headers: dict[str, Any] | None = None, **changes: Any) -> Message:
    """A message that asks for a task, but for what was changed in it."""
    sent = encode_call(Call(id=name, task="t.same", queue="celery", args=(1,), headers=headers or {}))
    if headers:
        sent = replace(sent, headers=sent.headers[:-1] + b', "compression": "%b"}' % headers["compression"].encode())
    return replace(sent, **changes)


@pytest.mark.one_store
@pytest.mark.proof_variants("sqlite")
def test_hostile_messages_are_dead_letters_with_their_reason_and_others_are_run(
    make_site: Callable[..., Site], addresses: dict[str, str]
) -> None:
    site = make_site(**addresses)
    wrong = hostile()
    if addresses["broker"].startswith("amqp"):
        del wrong["large-headers"]  # the server's frames are smaller
    broker = site.app._celeriac.producer.broker()
    results = []
    for name, (changes, _) in wrong.items():
        broker.publish([told(name, **changes)])
        results.append(site.app.send_task("t.same", [name]))
    reasons = dead_reasons(site, len(wrong))
    assert {name: reasons[name] for name, (_, why) in wrong.items() if not re.search(why, reasons[name])} == {}
    assert [result.get(timeout=20) for result in results] == list(wrong)
    for name in ("pickle", [*wrong][-1]):
        with pytest.raises(DecodeError):
            site.app.AsyncResult(name).get(timeout=10)
    assert site.worker.process.poll() is None
    assert "WorkerLostError" not in site.worker.output()


@pytest.mark.one_store
@pytest.mark.proof_variants("redis")
def test_large_arguments_and_results_go_by_way_of_their_own_store(
    make_site: Callable[..., Site], addresses: dict[str, str], tmp_path: Path
) -> None:
    folder = tmp_path / "blobs"
    site = make_site(**addresses, task_blob_bytes_min=50_000, task_blob_store=str(folder))
    app, large = site.app, "x" * 60_000
    same, again = app.signature("t.same"), app.signature("t.again")
    assert same.clone([large]).apply_async().get(timeout=20) == large
    assert chain(again.clone([large]), same.clone()).apply_async().get(timeout=20) == large
    assert len([*folder.glob("[0-9a-f]*")]) > 1
    app.send_task("t.same", [large], queue="late", task_id="late")
    for path in folder.glob("[0-9a-f]*"):
        path.unlink()
    # Nobody has taken from there before.
    assert app.control.add_consumer("late", reply=True, timeout=20)
    assert re.search("arguments .* cannot be found in the blob store", dead_reasons(site, 1)["late"])
    with pytest.raises(DecodeError, match="cannot be found"):
        app.AsyncResult("late").get(timeout=10)
    assert app.send_task("t.same", ["small"]).get(timeout=10) == "small"


@pytest.mark.never_rerun
def test_a_blob_outlasts_a_retry_a_killed_worker_and_a_kept_failure_and_then_expires(
    make_site: Callable[..., Site], redis_url: str, tmp_path: Path
) -> None:
    blobs = {"task_blob_bytes_min": 50_000, "task_blob_store": redis_url, "task_blob_expires_s": 900}
    settings = {"broker": f"sqlite:///{tmp_path}/celeriac.db", "result_expires": 900, "worker_lease_s": 2, **blobs}
    site, large = make_site(**settings), "é" * 60_000
    result = site.app.send_task("t.troubled", [large, str(tmp_path)])
    eventually((tmp_path / "running").exists)
    site.worker.kill_all()
    make_site(**settings)
    failures = site.app.operations.failures
    eventually(lambda: failures.find(result.id), 30)
    (tmp_path / "repaired").touch()
    assert failures.retry(result.id).count == 1
    eventually(result.successful, 30)
    assert result.get(timeout=10) == large
    with closing(SharedRedisConnection(RedisAddress.parse(redis_url, {}))) as server:
        lifetimes_s = [server.call("TTL", key) for key in server.call("KEYS", "*celeriac-blob-*")]
    assert len(lifetimes_s) >= 2  # the arguments and the result
    assert all(0 < each <= 1800 for each in lifetimes_s)


def test_a_tampered_message_or_one_from_an_untrusted_signer_is_a_dead_letter(
    make_site: Callable[..., Site], tmp_path: Path
) -> None:
    pytest.importorskip("cryptography", reason="signed messages need cryptography")
    from celeriac._core.wire.serialization.registry import enable_insecure_serializers, unregister
    from support.signers import make_signer

    friend, stranger = make_signer(tmp_path, "friend"), make_signer(tmp_path, "stranger")
    site = make_site(broker=f"sqlite:///{tmp_path}/celeriac.db", **friend.settings())
    try:
        site.app.setup_security()
        assert site.app.send_task("t.same", ["signed"]).get(timeout=10) == "signed"
        message = encode_call(Call(id="changed", task="t.again", queue="celery", args=(1,), serializer="auth"))
        renamed = replace(message, headers=message.headers.replace(b"t.again", b"t.same"))
        site.app._celeriac.producer.broker().publish([renamed])
        stranger.trusts(stranger)
        site.app.conf.update(stranger.settings())
        site.app.setup_security()
        site.app.send_task("t.same", ["strange"], task_id="strange")
        reasons = dead_reasons(site, 2)
        assert "task was changed in transit: signed as 't.again', received as 't.same'" in reasons["changed"]
        assert re.search("signed by 'stranger .*security_cert_store", reasons["strange"])
    finally:
        unregister("auth")
        enable_insecure_serializers()


def test_a_signing_worker_runs_nothing_that_was_forged_in_a_store(
    make_site: Callable[..., Site], tmp_path: Path
) -> None:
    pytest.importorskip("cryptography", reason="signed messages need cryptography")
    from celeriac._core.wire.serialization.registry import enable_insecure_serializers, unregister
    from support.signers import make_signer

    settings = make_signer(tmp_path, "friend").settings(security_signed_headers=True)
    blobs = {"task_blob_store": str(tmp_path / "blobs"), "task_blob_bytes_min": 10_000}
    site = make_site(broker=f"sqlite:///{tmp_path}/celeriac.db", **settings, **blobs)
    app: Any = site.app
    broker, store, same = (
        app._celeriac.producer.broker(),
        app._celeriac.result_consumer.backend(),
        app.signature("t.same"),
    )

    def header() -> list[Any]:
        return [same.clone((number,)) for number in range(3)]

    def held_back(workflow: Any) -> tuple[Any, list[Message]]:
        results = []
        messages = app._celeriac.producer.collect_messages(lambda: results.append(workflow.delay()))
        return results[0], list(messages)

    try:
        app.setup_security()
        assert chord(header(), same.clone()).delay().get(timeout=30) == [0, 1, 2]
        assert app.send_task("t.same", ["x" * 20_000]).get(timeout=30) == "x" * 20_000

        # A header result: unsigned, or signed for another chord.
        entry = b'[1, "first", "SUCCESS", "forged"]'
        for forged, reason in ((entry, "not signed"), (sign_part("another", entry), "changed or moved")):
            result, (first, *others) = held_back(chord(header(), same.clone()))
            store.chords.add_result(HeaderResult(decode_request(first, {"auth"}).group, first.id, 0, forged))
            broker.publish(others)
            with pytest.raises(ChordError, match=reason):
                app.AsyncResult(result.id).get(timeout=30)

        # An unsigned body, in the message or in the blob store, is refused again when it is revived.
        calls = [Call(id=f"size-{size}", task="t.same", queue="celery", args=("x" * size,)) for size in (1, 20_000)]
        messages = make_blobs(app.conf).offload_messages([encode_call(call) for call in calls])
        assert messages[1].content_type == BLOB
        broker.publish(messages)
        assert broker.admin.revive(list(dead_reasons(site, 2))) == 2
        assert all("accept_content" in reason for reason in dead_reasons(site, 2).values())
    finally:
        unregister("auth")
        enable_insecure_serializers()
