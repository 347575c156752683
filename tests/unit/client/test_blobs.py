"""Large bodies in a store of their own: what travels, how long it is kept, what is refused."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
import uuid
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from celeriac import Celeriac
from celeriac._client.blobs import BlobOffloader, KvBlobStore
from celeriac._core.model.message import Message, Record
from celeriac._core.model.stores.blobs import BLOB
from celeriac.adapters.base.blob_folder import BlobFolder
from celeriac.adapters.memory.backend import MemoryBackend
from celeriac.exceptions import BackendUnavailable, DecodeError, ImproperlyConfigured

DAY_S = 86400.0
HEADERS = b'{"task": "t", "id": "1"}'


class Clock:
    """Time by hand, from now on: files have times of their own."""

    def __init__(self):
        self.now = time.time()

    def wall(self):
        return self.now

    monotonic = wall


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture(params=["folder", "keys"])
def shelf(request, tmp_path, clock):
    if request.param == "folder":
        return BlobFolder(str(tmp_path / "deep" / "blobs"), clock)
    backend = MemoryBackend(f"memory://{uuid.uuid4().hex}", {"clock": clock})
    backend.open()
    return KvBlobStore(backend.kv)


@pytest.fixture
def blobs(shelf, clock):
    return BlobOffloader(lambda: shelf, 100, DAY_S, clock)


def message(size, **fields):
    return Message("1", "t", "celery", HEADERS, b"x" * size, "application/x-mine", "latin-1", **fields)


def test_a_large_body_comes_back_and_a_small_one_stays(blobs):
    small, large = message(99), message(100)
    sent = blobs.offload_messages([small, large])
    assert sent[0] is small
    assert sent[1].content_type == BLOB
    assert b"x" * 10 not in sent[1].body
    assert (sent[1].headers, sent[1].queue) == (large.headers, large.queue)
    assert [blobs.restore_message(one) for one in sent] == [small, large]
    only_small = [small]
    assert blobs.offload_messages(only_small) is only_small


def test_an_offloaded_message_is_not_offloaded_again(blobs):
    sent = blobs.offload_messages([replace(message(200), body=bytes(range(200)))])
    again = BlobOffloader(blobs._open_store, 1, DAY_S, blobs._clock).offload_messages(sent)
    assert list(again) == list(sent)


def test_a_message_whose_task_name_is_in_the_body_is_not_offloaded(blobs):
    old = replace(message(200), headers=b"{}")
    assert blobs.offload_messages([old]) == [old]


def test_an_offloaded_result_is_restored(blobs):
    record = Record("1", "SUCCESS", b"r" * 200, DAY_S, "", "application/json")
    kept = blobs.offload_record(record)
    assert (kept.content_type, kept.state, len(kept.payload) < 250) == (BLOB, "SUCCESS", True)
    assert blobs.restore_record(kept) == record


def test_a_body_is_gone_after_its_lifetime_and_names_the_settings(blobs, clock):
    (sent,) = blobs.offload_messages([message(200)])
    clock.now += DAY_S - 1
    assert blobs.restore_message(sent).content_type == "application/x-mine"
    clock.now += DAY_S + 1
    with pytest.raises(
        DecodeError, match=r"arguments \(200 bytes\) cannot be found .*task_blob_store.*task_blob_expires_s"
    ):
        blobs.restore_message(sent)


def test_using_a_blob_renews_its_lifetime(blobs, clock):
    (sent,) = blobs.offload_messages([message(200)])
    for _ in range(5):
        clock.now += DAY_S * 0.7
        blobs.restore_message(sent)
    clock.now += DAY_S * 0.7
    blobs.offload_messages([message(200)])
    clock.now += DAY_S * 0.7
    assert len(blobs.restore_message(sent).body) == 200


def test_the_blob_of_a_delayed_task_outlives_that_of_an_equal_immediate_one(blobs, clock):
    (late,) = blobs.offload_messages([message(200, eta_at=clock.now + 5 * DAY_S)])
    (soon,) = blobs.offload_messages([message(200)])
    assert late.body != soon.body
    clock.now += 6 * DAY_S
    assert len(blobs.restore_message(late).body) == 200
    with pytest.raises(DecodeError):
        blobs.restore_message(soon)


@pytest.mark.parametrize(
    "told", [b"", b"{}", b"[1]", b"\xff", b'{"blob": "../../etc/passwd", "bytes": 1, "content_type": "x"}']
)
def test_an_invalid_blob_reference_is_refused(blobs, told):
    with pytest.raises(DecodeError, match="reference"):
        blobs.restore_message(replace(message(1), body=told, content_type=BLOB))


def test_a_body_that_was_changed_in_its_store_is_refused(blobs, shelf):
    (sent,) = blobs.offload_messages([message(200)])
    told = msgspec.json.decode(sent.body)
    shelf.put(f"{told['blob']}-{told['keep_s']}", b"something else", DAY_S)
    with pytest.raises(DecodeError, match="was changed"):
        blobs.restore_message(sent)


# ---------------------------------------------------------------- the folder


def names(folder):
    return sorted(path.name for path in folder.iterdir() if path.name != ".lock")


LASTING_KEY, OLD_KEY, YOUNG_KEY = (digit * 64 + "-60" for digit in "abc")


def test_only_blobs_are_removed_from_the_folder(tmp_path, clock):
    (tmp_path / "report.pdf").touch()
    os.utime(tmp_path / "report.pdf", (clock.now, clock.now))
    folder = BlobFolder(str(tmp_path), clock)
    BlobOffloader(lambda: folder, 100, DAY_S, clock).offload_messages([message(100)])
    assert len(names(tmp_path)) == 2
    clock.now += 10 * DAY_S
    folder.get(OLD_KEY)
    assert names(tmp_path) == ["report.pdf"]


def test_the_folder_is_cleared_of_expired_blobs_and_abandoned_temporary_files(tmp_path, clock):
    first = BlobFolder(str(tmp_path), clock)
    first.put(OLD_KEY, b"1", DAY_S)
    first.put(LASTING_KEY, b"2", None)
    left = tmp_path / ".new-0123456789abcdef"
    left.write_bytes(b"half")
    os.utime(left, (clock.now, clock.now))
    clock.now += 61
    first.put(YOUNG_KEY, b"3", 2 * DAY_S)
    assert names(tmp_path) == [left.name, LASTING_KEY, OLD_KEY, YOUNG_KEY]
    clock.now += DAY_S
    assert first.get(OLD_KEY) is None
    assert names(tmp_path) == [LASTING_KEY, YOUNG_KEY]


@pytest.mark.posix("expects the status of a signal")
def test_a_writer_that_is_killed_leaves_nothing_for_good(tmp_path):
    """And what it had written whole is there."""
    program = (
        "import os, sys\n"
        "from celeriac._core.model.times.clock import SystemClock\n"
        "from celeriac.adapters.base.blob_folder import BlobFolder\n"
        "folder = BlobFolder(sys.argv[1], SystemClock())\n"
        f"folder.put({OLD_KEY!r}, b'w' * 1000, 60)\n"
        "os.utime = lambda *args: os.kill(os.getpid(), 9)\n"
        "folder.put('half', b'h' * 1000, 60)\n"
    )
    done = subprocess.run([sys.executable, "-c", program, str(tmp_path)], check=False, timeout=60)
    assert done.returncode == -9
    clock = Clock()
    clock.now = (tmp_path / OLD_KEY).stat().st_mtime - 1
    later = BlobFolder(str(tmp_path), clock)
    assert later.get(OLD_KEY) == b"w" * 1000
    assert later.get("half") is None
    clock.now += 7200
    assert later.get(OLD_KEY) is None
    assert names(tmp_path) == []


def test_a_body_that_is_renewed_while_others_clear_the_folder_stays(tmp_path, clock):
    writer, stop, missing = BlobFolder(str(tmp_path), clock), threading.Event(), []

    def clear():
        while not stop.is_set():
            sweeper = BlobFolder(str(tmp_path), clock)
            sweeper.get("none")

    thread = threading.Thread(target=clear)
    thread.start()
    try:
        for _ in range(300):
            writer.put(OLD_KEY, b"1", 1.0)
            if writer.get(OLD_KEY) != b"1":
                missing.append(clock.now)
            clock.now += 1.0  # over, so that the others find it old
    finally:
        stop.set()
        thread.join()
    assert not missing


def test_a_folder_that_cannot_be_used_is_unavailable(tmp_path, clock):
    (tmp_path / "file").write_text("")
    with pytest.raises(BackendUnavailable, match="folder of large bodies"):
        BlobFolder(str(tmp_path / "file"), clock).put("a", b"1", 1.0)


# ---------------------------------------------------------------- the settings


def test_large_arguments_leave_the_client_as_references(tmp_path):
    settings = {"task_blob_bytes_min": 1000, "task_blob_store": tmp_path.as_uri()}
    with Celeriac("large", broker="memory://large-arguments", set_as_current=False, **settings) as app:
        app.send_task("t", ["x" * 2000])
        with app.batch():
            app.send_task("t", ["y" * 2000])
            app.send_task("t", ["small"])
        taken = app._celeriac.producer.broker().take(["celery"], 10, 0)
        assert [one.message.content_type for one in taken] == [BLOB, BLOB, "application/json"]
        assert len(names(Path(tmp_path))) == 2


def test_task_blob_store_must_be_set_and_be_a_key_value_store():
    with Celeriac("large", broker="memory://", set_as_current=False, task_blob_bytes_min=10) as app:
        with pytest.raises(ImproperlyConfigured, match="task_blob_store is missing"):
            app.send_task("t", ["x" * 20])
        with pytest.raises(ImproperlyConfigured, match="task_blob_store is missing"):
            app._celeriac.worker_config()
        app.conf.task_blob_store = "disabled"
    with (
        Celeriac(
            "large", broker="memory://", set_as_current=False, task_blob_bytes_min=10, task_blob_store="rpc://"
        ) as app,
        pytest.raises(ImproperlyConfigured, match="is not a key-value store"),
    ):
        app.send_task("t", ["x" * 20])
