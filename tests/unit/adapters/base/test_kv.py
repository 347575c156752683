"""Lifetimes of keys against clocks that jump, machines that start anew, and memory that must not grow."""

from __future__ import annotations

import sqlite3
import time
from pathlib import Path

import pytest

from celeriac._core.system import machine
from celeriac.adapters.memory.backend import MemoryBackend
from celeriac.adapters.sqlite import kv as sqlite_kv
from celeriac.adapters.sqlite.backend import SqliteBackend


class Clock:
    def __init__(self) -> None:
        self.now = 1000.0

    def monotonic(self) -> float:
        return self.now

    def wall(self) -> float:
        return 1.7e9 + self.now


@pytest.fixture
def kv(tmp_path: Path):
    backend = SqliteBackend(f"sqlite:///{tmp_path}/q.db", {})
    backend.open()
    yield backend.kv
    backend.close()


def rows(tmp_path: Path) -> int:
    conn = sqlite3.connect(tmp_path / "q.db")
    try:
        return conn.execute("select count(*) from kv").fetchone()[0]
    finally:
        conn.close()


def test_a_wall_clock_jump_does_not_change_key_lifetimes(kv, monkeypatch):
    wall, mono = 1.7e9, 500.0
    monkeypatch.setattr(time, "time", lambda: wall)
    monkeypatch.setattr(machine, "now", lambda: mono)
    kv.set("lock", b"mine", 10.0)
    wall += 86400
    assert kv.get_many(["lock"]) == [b"mine"], "the clock was put forward"
    kv.set("other", b"1", 10.0)
    assert kv.get_many(["lock"]) == [b"mine"], "a write removes what is over, and only that"
    wall -= 2 * 86400
    mono += 10.0
    assert kv.get_many(["lock"]) == [None], "ten seconds have passed, whatever the wall clock says"
    assert kv.add_if_absent("lock", b"yours", 10.0)


def test_expiry_uses_the_wall_clock_after_a_reboot(kv, monkeypatch):
    wall = 1.7e9
    monkeypatch.setattr(time, "time", lambda: wall)
    kv.set("short", b"1", 60.0)
    kv.set("long", b"2", 3600.0)
    kv.set("ever", b"3", None)
    monkeypatch.setattr(sqlite_kv, "BOOT_ID", "the-next-one")
    monkeypatch.setattr(machine, "now", lambda: 3.0)
    wall += 120
    assert kv.get_many(["short", "long", "ever"]) == [None, b"2", b"3"]


def test_writes_delete_expired_keys(kv, tmp_path, monkeypatch):
    mono = 500.0
    monkeypatch.setattr(machine, "now", lambda: mono)
    monkeypatch.setattr(time, "time", lambda: 1.7e9 + mono)
    for number in range(100):
        kv.set(f"k{number}", b"1", 10.0)
    mono += 11.0
    for number in range(40):
        kv.set(f"n{number}", b"1", None)
    assert rows(tmp_path) == 40


def test_the_memory_store_deletes_expired_keys():
    clock = Clock()
    backend = MemoryBackend("memory://keeps-no-keys", {"clock": clock})
    backend.open()
    for number in range(5000):
        backend.kv.set(f"k{number}", b"1", 5.0)
        clock.now += 0.01
    assert backend._store.main.read(lambda conn: conn.execute("select count(*) from kv").fetchone()[0]) < 3000
    backend.close()
