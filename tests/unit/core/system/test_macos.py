"""What macOS needs of sockets and limits. Each test gives the system that behavior, and observes the result."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import uuid
from contextlib import closing
from pathlib import Path

import pytest

from celeriac._core.model.message import Record
from celeriac._core.system.notifications import datagram_receiver, datagram_sender
from celeriac._core.system.sockets import tune_tcp
from celeriac.adapters.sqlite.listener import ResultDatagrams
from support.paths import AS_MACOS
from support.waiting import WAIT_S

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="Linux stands in for macOS")

PASSING = """
import os, socket, sys
from celeriac._core.system.channels import receive_message, send_message

sender, receiver = socket.socketpair()
passed, peer = socket.socketpair()
inode = os.fstat(passed.fileno()).st_ino

def copies():
    found = 0
    for fd in range(64):
        try:
            found += os.fstat(fd).st_ino == inode
        except OSError:
            pass
    return found

send_message(sender, b"body", [passed.fileno()], [], 0)
passed.close()
assert copies() == 1
if not (pid := os.fork()):
    os._exit(copies())
assert os.waitpid(pid, 0)[1] == 0
if sys.argv[1] == "read":
    body, (fd,) = receive_message(receiver)
    assert (body, os.fstat(fd).st_ino) == (b"body", inode)
    os.close(fd)
else:
    receiver.close()
assert peer.recv(1) == b""
"""
LIMITS = """
import resource
from celeriac._core.system.processes import descriptor_shortage, raise_descriptor_limit

limits = [256, resource.RLIM_INFINITY]

def set_limits(_kind, wanted):
    if not 0 <= wanted[0] <= 10240:
        raise ValueError("current limit exceeds maximum limit")
    limits[:] = wanted

resource.getrlimit = lambda _kind: tuple(limits)
resource.setrlimit = set_limits
assert descriptor_shortage(100) is None
assert "may have 10240 open files" in descriptor_shortage(3000)
assert limits[0] == 256
raise_descriptor_limit()
assert limits[0] == 10240
"""


def run_as_macos(program: str, *arguments: str) -> None:
    environment = os.environ | {"PYTHONPATH": str(AS_MACOS)}
    subprocess.run([sys.executable, "-c", program, *arguments], env=environment, timeout=WAIT_S, check=True)


@pytest.mark.slow
@pytest.mark.parametrize("fate", ["read", "discarded"])
def test_only_its_sender_keeps_a_passed_socket_and_only_while_it_is_in_transit(fate: str) -> None:
    run_as_macos(PASSING, fate)


@pytest.mark.slow
def test_the_limit_on_open_files_is_raised_although_the_hard_limit_is_refused() -> None:
    run_as_macos(LIMITS)


def test_keepalive_is_set_under_its_other_name_and_despite_a_missing_option(monkeypatch: pytest.MonkeyPatch) -> None:
    idle = socket.TCP_KEEPIDLE
    monkeypatch.setattr(socket, "TCP_KEEPALIVE", idle, raising=False)
    monkeypatch.delattr(socket, "TCP_KEEPIDLE")
    monkeypatch.delattr(socket, "TCP_KEEPINTVL")
    with socket.socket() as sock:
        tune_tcp(sock)
        assert [sock.getsockopt(socket.IPPROTO_TCP, option) for option in (idle, socket.TCP_KEEPCNT)] == [10, 3]


class SmallSocket(socket.socket):
    """A socket that starts with the smallest buffers, which hold about 4 KB."""

    def __init__(self, *arguments: int) -> None:
        super().__init__(*arguments)
        for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):
            super().setsockopt(socket.SOL_SOCKET, option, 0)


class FixedSocket(SmallSocket):
    def setsockopt(self, *_arguments: object) -> None:
        raise OSError


def test_small_buffers_for_datagrams_are_raised(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(socket, "socket", SmallSocket)
    with datagram_sender() as sender, datagram_receiver("r") as receiver:
        assert sender.sendto(bytes(30_000), "r") == 30_000
        assert receiver.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) > 30_000


def test_the_ids_of_results_fit_a_buffer_that_cannot_be_raised(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(socket, "socket", FixedSocket)
    address = str(uuid.uuid4())
    ids = [str(uuid.uuid4()) for _ in range(300)]
    with closing(ResultDatagrams(".", "")) as sender, closing(ResultDatagrams(".", address)) as receiver:
        receiver.bind()
        sender.send([Record(id=each, state="SUCCESS", payload=bytes(10_000), reply_to=address) for each in ids])
        received = receiver.receive()
    assert received
    assert received == ids[: len(received)]
