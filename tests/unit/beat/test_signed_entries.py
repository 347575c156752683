"""With message signing, only the holders of a trusted key decide what a scheduler sends."""

from __future__ import annotations

import io
from contextlib import contextmanager
from datetime import datetime, timedelta

import msgspec
import pytest

pytest.importorskip("cryptography", reason="signed messages need cryptography")

from msgspec.structs import replace

from celeriac._core.wire.serialization.registry import enable_insecure_serializers, unregister
from celeriac.beat import InvalidEntry
from celeriac.beat.store import BUCKETS, ScheduleStore, StoredEntry, bucket_of
from celeriac.cli import main
from celeriac.exceptions import ImproperlyConfigured
from support.signers import make_signer

FORGED = b'{"task": "note", "schedule": 1, "args": ["forged"]}'


@pytest.fixture(scope="module")
def signers(tmp_path_factory):
    folder = tmp_path_factory.mktemp("signers")
    return {name: make_signer(folder, name) for name in ("friend", "stranger")}


@pytest.fixture
def world(world, signers):
    world.app.conf.update(signers["friend"].settings())
    world.app.conf.beat_schedule = {"coded": {"task": "note", "schedule": 1, "args": ["coded"]}}
    world.app.setup_security()
    yield world
    unregister("auth")
    enable_insecure_serializers()


@contextmanager
def acting_as(world, signer):
    """Use another key for a while, or none."""
    conf = world.app.conf
    own = {
        name: conf[name] for name in ("task_serializer", "security_key", "security_certificate", "security_cert_store")
    }
    conf.update(signer.settings() if signer else {"task_serializer": "json"})
    world.app.setup_security() if signer else unregister("auth")
    yield world.app.schedules
    conf.update(own)
    world.app.setup_security()


def sent(world):
    """Return the arguments that a new scheduler sends."""
    world.sent.clear()
    world.run(2, world.start())
    return {each["argsrepr"].strip("[]',") for each in world.sent}


def row_of(world, name):
    return ScheduleStore(world.app).entries.read([name])[name]


def write(world, name, row):
    ScheduleStore(world.app).entries.update([name], lambda *_: row)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("outsider", "reason"), [(None, "it is not signed"), ("stranger", "not in security_cert_store")]
)
def test_entries_added_or_edited_without_a_trusted_key_are_skipped_and_others_are_sent(
    world, signers, caplog, outsider, reason
):
    world.app.schedules.add("stored", "note", 1, args=["stored"])
    with acting_as(world, signers.get(outsider)) as theirs:
        theirs.add("added", "note", 1, args=["forged"])
        theirs.edit("coded", args=["forged"])
    assert sent(world) == {"coded", "stored"}
    logged = sorted(record.getMessage() for record in caplog.records if record.levelname == "ERROR")
    assert [(line.split("'")[1], reason in line) for line in logged] == [("added", True), ("coded", True)]
    listed = [(info.name, info.entry and info.entry.args, bool(info.error)) for info in world.app.schedules.list()]
    assert listed == [("added", None, True), ("coded", ["coded"], True), ("stored", ["stored"], False)]


@pytest.mark.slow
@pytest.mark.parametrize("change", ["fields", "since", "is_override", "name", "namespace", "resumed"])
def test_a_signature_fits_only_its_own_entry(world, change):
    world.app.schedules.add("stored", "note", 1, args=["stored"], enabled=change != "resumed")
    name, row = "stored", row_of(world, "stored")
    write(world, name, None)
    if change == "name":
        name = "other"
    elif change == "namespace":
        world.app.conf.beat_namespace = "other"
    elif change == "resumed":
        row = replace(row, fields=row.fields.replace(b"false", b"true"))
    else:
        signature, _ = row.fields.split(b"\n")
        row = replace(
            row, **{change: {"fields": signature + b"\n" + FORGED, "since": 1.0, "is_override": True}[change]}
        )
    write(world, name, row)
    assert "changed or moved" in ScheduleStore(world.app).verify(name, row)[1]
    assert sent(world) == {"coded"}


def test_no_action_of_a_key_holder_signs_forged_fields(world):
    schedules = world.app.schedules
    write(world, "added", StoredEntry(FORGED, False, 0.0))
    for act in (schedules.trigger, schedules.pause, schedules.resume, schedules.next, schedules.edit):
        with pytest.raises(InvalidEntry, match="not signed"):
            act("added")
        write(world, "coded", StoredEntry(FORGED, True, 0.0))
        act("coded")
        assert schedules.get("coded").entry.args == ["coded"]
    assert [each["argsrepr"] for each in world.sent] == ["['coded']"]
    assert sent(world) == {"coded"}
    write(world, "coded", StoredEntry(b"no JSON", True, 0.0))
    schedules.remove("added")
    schedules.remove("coded")
    assert [(info.name, info.error) for info in schedules.list()] == [("coded", None)]


def test_a_garbled_key_or_a_row_in_the_wrong_key_stops_no_other_entry(world, caplog):
    world.app.schedules.add("stored", "note", 1, args=["stored"])
    store = ScheduleStore(world.app)
    assert bucket_of("stored") < BUCKETS - 2
    store.kv().set(store.key(f"entries:{BUCKETS - 2}"), b"garbled", None)
    misplaced = msgspec.msgpack.encode({"stored": StoredEntry(FORGED, False, 0.0)})
    store.kv().set(store.key(f"entries:{BUCKETS - 1}"), misplaced, None)
    assert sent(world) == {"coded", "stored"}
    assert "was overwritten" in caplog.text


def test_the_command_signs_the_entries_that_are_confirmed(world, monkeypatch, capsys):
    with acting_as(world, None) as earlier:
        earlier.add("doubtful", "note", 1, args=["doubtful"])
        earlier.add("known", "note", 1, args=["known"], options={"headers": {"shown": 1}})
        earlier.pause("coded")
    monkeypatch.setattr("sys.stdin", io.StringIO("y\nn\ny\n"))
    assert not main(["schedule", "sign"], app=world.app)
    shown = capsys.readouterr().out
    assert all(part in shown for part in ("'doubtful' (NOT TRUSTED)", '"shown": 1', "Signed: coded, known"))
    assert sent(world) == {"known"}


def test_an_entry_that_changes_during_its_review_is_not_signed(world):
    world.app.schedules.add("stored", "note", 1, args=["stored"])

    def approve(name, *_):
        write(world, name, StoredEntry(FORGED, False, 0.0))
        return True

    assert world.app.schedules.sign(approve) == []
    assert sent(world) == {"coded"}


def test_an_expired_certificate_ends_no_pause(world, monkeypatch):
    schedules = world.app.schedules
    schedules.add("stored", "note", 1, args=["stored"])
    schedules.pause("coded")

    class Later(datetime):
        @classmethod
        def now(cls, tz=None):
            return datetime.now(tz) + timedelta(days=2)

    monkeypatch.setattr("celeriac._core.wire.serialization.signing.datetime", Later)
    assert sent(world) == set()
    assert all("expired on" in info.error for info in schedules.list())
    schedules.remove("coded")
    assert sent(world) == {"coded"}


def test_a_process_that_should_sign_but_has_no_key_yet_trusts_nothing(world):
    write(world, "added", StoredEntry(FORGED, False, 0.0))
    with acting_as(world, None) as schedules:
        world.app.conf.task_serializer = "auth"
        with pytest.raises(ImproperlyConfigured, match="setup_security"):
            schedules.resume("added")


@pytest.mark.slow
@pytest.mark.parametrize("enabled", [True, False])
@pytest.mark.parametrize("writer", ["friend", "stranger", None])
def test_replacing_an_entry_keeps_its_pause_and_nothing_else_whoever_has_signed_it(world, signers, writer, enabled):
    with acting_as(world, signers.get(writer)) as theirs:
        theirs.add("stored", "note", 1, args=["earlier"], enabled=enabled)
    entry = world.app.schedules.add("stored", "note", 1, replace=True).entry
    assert (entry.enabled, list(entry.args)) == (enabled, [])
