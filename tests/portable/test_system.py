"""Both sides of `celeriac._core.system` keep the same promises about files, sockets and notifications."""

from __future__ import annotations

import mmap
import os
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack, closing

import pytest

from celeriac._core.system import files, notifications, sockets
from support.waiting import eventually, limit_s

pytestmark = pytest.mark.slow

WAIT_S = limit_s(5.0)
UNIT_BYTES = 64 * 1024


@pytest.fixture
def opened(tmp_path):
    with ExitStack() as stack:

        def open_again() -> int:
            stack.callback(os.close, fd := files.open_or_create(tmp_path / "file"))
            return fd

        yield open_again


@pytest.mark.parametrize(
    ("held", "wanted", "conflicts"),
    [
        ("EXCLUSIVE", "TRY_EXCLUSIVE", True),
        ("EXCLUSIVE", "TRY_SHARED", True),
        ("SHARED", "TRY_EXCLUSIVE", True),
        ("SHARED", "TRY_SHARED", False),
    ],
)
def test_a_lock_excludes_other_locks_but_no_io(opened, held, wanted, conflicts):
    first, second = opened(), opened()
    files.lock_file(first, getattr(files, held))
    data = b"\r\n\x1a\n"  # text mode would change these
    assert files.write_at(second, data, 2) == len(data)
    assert (files.read_at(second, 99, 1), files.read_at(second, 99, 50)) == (b"\0" + data, b"")
    if conflicts:
        with pytest.raises(BlockingIOError):
            files.lock_file(second, getattr(files, wanted))
        files.lock_file(second, files.UNLOCK)
        files.lock_file(first, files.UNLOCK)
    files.lock_file(second, getattr(files, wanted))


@pytest.mark.never_rerun
def test_a_locked_range_can_be_mapped_and_read_and_is_free_when_its_process_dies(opened, tmp_path):
    path, fd = str(tmp_path / "file"), opened()
    files.write_at(fd, bytes(3 * UNIT_BYTES), 0)
    program = (
        "import os, sys; from celeriac._core.system import files\n"
        f"files.lock_range(files.open_or_create(sys.argv[1]), sys.argv[1], range(1, 2), {UNIT_BYTES})\n"
        "print(flush=True); sys.stdin.read(); os._exit(1)"
    )
    with subprocess.Popen(
        [sys.executable, "-c", program, path], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as owner:
        owner.stdout.readline()
        assert [files.is_range_locked(fd, path, range(n, n + 1), UNIT_BYTES) for n in range(3)] == [False, True, False]
        assert files.lock_range(opened(), path, range(2), UNIT_BYTES) is None
        with mmap.mmap(fd, UNIT_BYTES, offset=UNIT_BYTES) as memory:
            memory[:2] = b"ok"
            assert files.read_at(opened(), 2, UNIT_BYTES) == b"ok"
    eventually(lambda: not files.is_range_locked(fd, path, range(1, 2), UNIT_BYTES))


def test_a_file_is_replaced_although_a_reader_has_it_open_for_a_moment(tmp_path):
    old, new = tmp_path / "old", tmp_path / "new"
    old.write_bytes(b"old")
    new.write_bytes(b"new")
    with old.open("rb") as reader:

        def replace() -> None:
            try:
                new.replace(old)
            finally:
                reader.close()

        files.retry_if_in_use(replace)
    assert old.read_bytes() == b"new"


def test_writers_of_a_log_file_append_and_let_it_be_rotated(tmp_path):
    log = tmp_path / "größe.log"
    first, second = files.open_for_appending(str(log)), files.open_for_appending(str(log))
    for fd, line in ((first, b"1\n"), (second, b"2\n"), (first, b"3\n")):
        os.write(fd, line)
    rotated = log.rename(tmp_path / "rotated.log")
    os.close(first)
    os.close(second)
    assert rotated.read_bytes() == b"1\n2\n3\n"


def test_a_poller_is_readable_while_one_of_its_members_is():
    with closing(sockets.Wakeup()) as wakeup, closing(sockets.new_poller()) as poller:
        poller.register(wakeup.fileno(), sockets.READABLE)
        assert not sockets.wait_readable([poller.fileno()], 0.01)
        wakeup.notify()
        assert sockets.wait_readable([poller.fileno()], WAIT_S) == [poller.fileno()]
        assert poller.poll(0) == [(wakeup.fileno(), sockets.READABLE)]
        assert [wakeup.drain(), wakeup.drain()] == [True, False]
        eventually(lambda: not sockets.wait_readable([poller.fileno()], 0))
    wakeup.notify()
    assert wakeup.fileno() == -1


def test_shutting_a_socket_down_ends_a_wait_for_a_silent_peer():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        fd, found = client.fileno(), []
        waiter = threading.Thread(target=lambda: found.extend(sockets.wait_readable([fd], WAIT_S)))
        waiter.start()
        assert sockets.wait_writable(fd, WAIT_S)
        assert sockets.identity(fd) not in {None, sockets.identity(server.fileno())}
        sockets.shut_down(fd)
        waiter.join()
        assert found == [fd]


def test_a_channel_wakes_its_listener_and_is_abandoned_when_that_ends(tmp_path):
    path = f"{tmp_path}/a"
    assert not notifications.is_abandoned(path)
    with closing(notifications.Notifier(str(tmp_path))) as notifier:
        with closing(notifications.ChannelListener([path])) as listener:
            notifier.notify_once("b")
            assert not listener.wait(0.01)
            notifier.notify_once("a")
            assert listener.wait(WAIT_S)
            assert not notifications.is_abandoned(path)
        assert notifications.is_abandoned(path)
