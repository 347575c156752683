"""Doorbells and datagrams only shorten waits: with them it is quick, without them all the same it works."""

from __future__ import annotations

import os
import select
import shutil
import socket
import threading
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from celeriac._core.model.message import Ack, ClaimRequest, Message, Record, Settlement
from celeriac.adapters.sqlite.backend import SqliteBackend
from celeriac.adapters.sqlite.broker import SqliteBroker
from celeriac.adapters.sqlite.channels import FileChannels, remove_orphaned_dirs, runtime_dir
from celeriac.adapters.sqlite.group_commit import _Batch
from support.interrupts import interrupted_everywhere
from support.waiting import SCALE, eventually

pytestmark = pytest.mark.slow

Output = Callable[..., str]


def message(task_id: str, **fields: object) -> Message:
    return Message(id=task_id, task="t", queue="q", headers=b"{}", body=b"[]", **fields)  # type: ignore[arg-type]


def test_the_runtime_directory_is_private(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    base = Path("/dev/shm") / f"own-{os.getpid()}"
    base.mkdir()
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(base))
    folder = runtime_dir(str(tmp_path / "x.db"))
    assert folder is not None
    for one in (Path(folder), Path(folder).parent):
        assert (one.stat().st_mode & 0o777, one.stat().st_uid) == (0o700, os.geteuid())
    assert runtime_dir(str(tmp_path / "y.db")) != folder
    shutil.rmtree(base)


def test_the_last_close_removes_the_runtime_directory_and_open_recreates_it(
    broker: SqliteBroker, backend: SqliteBackend, make: Callable[..., SqliteBroker], output: Output
) -> None:
    assert broker._store.channels.folder is not None
    folder = Path(broker._store.channels.folder)
    broker.wakeups.listen(["q"])
    backend.waits.wait(["a"], 0.01)
    output("""
        broker = opened()
        broker.publish([message("a")])
        broker.close()
    """)
    assert broker.wakeups.drain_wakeups(), "another process that leaves takes nothing away"
    broker.close()
    backend.close()
    assert not folder.exists()
    broker.open()
    assert broker.wakeups.listen(["q"]) is not None
    assert folder.exists()


def test_the_wakeup_files_of_a_database_that_is_gone_for_long_are_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    base = Path("/dev/shm") / f"gone-{os.getpid()}"
    base.mkdir()
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(base))
    (tmp_path / "there.db").write_text("")
    folders = {name: Path(str(runtime_dir(str(tmp_path / name)))) for name in ("there.db", "gone.db", "young.db")}
    for name, folder in folders.items():
        os.mkfifo(folder / "q-1")
        if name != "young.db":
            os.utime(folder, (0, 0))
    remove_orphaned_dirs(str(folders["there.db"]))
    assert {name for name, folder in folders.items() if folder.exists()} == {"there.db", "young.db"}
    shutil.rmtree(base)


@pytest.mark.parametrize("trap", ["symlink", "open to all", "a file"])
def test_an_untrusted_runtime_directory_is_not_used(trap: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    base = Path("/dev/shm") / f"trap-{os.getpid()}"
    base.mkdir()
    try:
        monkeypatch.setenv("XDG_RUNTIME_DIR", str(base))
        mine = base / f"celeriac-{os.geteuid()}"
        if trap == "symlink":
            mine.symlink_to(tmp_path)
        elif trap == "a file":
            mine.write_text("")
        else:
            mine.mkdir()
            mine.chmod(0o777)
        assert runtime_dir(str(tmp_path / "x.db")) is None
    finally:
        if mine.is_symlink() or mine.is_file():
            mine.unlink()
        else:
            mine.rmdir()
        base.rmdir()


WITHOUT_WAKEUPS = """
    broker, backend = opened(), SqliteBackend(url, {})
    backend.open()
    assert broker._store.channels.folder is None
    assert broker.wakeups.listen(["q"]) is None
    (one,) = broker.take(["q"], 1, 20)
    backend.write([Record(one.message.id, "SUCCESS", b"1", reply_to=one.message.reply_to)])
    say("done")
"""


def test_everything_works_without_a_runtime_directory(
    tmp_path: Path, broker: SqliteBroker, backend: SqliteBackend, output: Output
) -> None:
    base = Path("/dev/shm") / f"none-{os.getpid()}"
    base.mkdir()
    (base / f"celeriac-{os.geteuid()}").write_text("in the way")
    found: list[Record] = []
    waiter = threading.Thread(target=lambda: found.extend(backend.waits.wait(["a"], 20)))
    waiter.start()
    try:
        broker.publish([message("a", reply_to=backend.waits.address)])
        assert output(WITHOUT_WAKEUPS, XDG_RUNTIME_DIR=str(base)) == "done\n"
        waiter.join(10 * SCALE)
        assert [one.payload for one in found] == [b"1"]
    finally:
        (base / f"celeriac-{os.geteuid()}").unlink()
        base.rmdir()


def test_a_wakeup_stays_readable_until_it_is_drained(broker: SqliteBroker) -> None:
    wakeup_fd = broker.wakeups.listen(["q"])
    assert wakeup_fd is not None
    assert not broker.wakeups.drain_wakeups()
    broker.publish([message("a"), message("b")])
    assert select.select([wakeup_fd], [], [], 5)[0] == [wakeup_fd]
    assert broker.wakeups.drain_wakeups()
    assert not broker.wakeups.drain_wakeups()
    assert select.select([wakeup_fd], [], [], 0)[0] == []


def test_a_consumer_that_leaves_messages_in_the_queue_wakes_the_next_listener(
    broker: SqliteBroker, make: Callable[..., SqliteBroker]
) -> None:
    other = make()
    wakeup_fd = other.wakeups.listen(["q"])
    assert wakeup_fd is not None
    broker.publish([message("a"), message("b"), message("c")])
    assert other.wakeups.drain_wakeups()
    assert len(broker.take(["q"], 1, 0)) == 1
    assert select.select([wakeup_fd], [], [], 5)[0] == [wakeup_fd]
    assert other.wakeups.drain_wakeups()
    assert len(broker.take(["q"], 2, 0)) == 2
    assert not other.wakeups.drain_wakeups(), "nothing was left to ring for"


@pytest.mark.never_rerun
def test_a_wakeup_whose_file_was_cleaned_away_is_found_again(tmp_path: Path) -> None:
    notifier, listener = FileChannels(str(tmp_path), "x.db"), FileChannels(str(tmp_path), "x.db")
    first = listener.listen(["b"])
    assert first is not None
    notifier.notify("b")
    assert first.wait(5)
    (tmp_path / "b").unlink()
    second = listener.listen(["b"])
    assert second is not None

    def heard() -> bool:
        notifier.notify("b")
        return second.wait(0.01)

    eventually(heard, 10.0)
    for one in (first, second, notifier):
        one.close()


@pytest.mark.proof
def test_a_result_wakes_a_waiter_in_another_process_faster_than_polling(
    backend: SqliteBackend, broker: SqliteBroker, program: Callable[..., object]
) -> None:
    other = program(
        """
        broker = opened()
        say("ready")
        count = 0
        while count < 40:
            for one in broker.take(["q"], 1, 20):
                count += 1
                broker.settle([Settlement(one.receipt, Ack(), (Record(one.message.id, "SUCCESS", b"1",
                                                               reply_to=one.message.reply_to),))])
        """
    )
    assert other.stdout.readline() == "ready\n"  # type: ignore[attr-defined]
    took_s: list[float] = []
    for number in range(40):
        began_at = time.perf_counter()
        broker.publish([message(str(number), reply_to=backend.waits.address)])
        assert backend.waits.wait([str(number)], 20)
        took_s.append(time.perf_counter() - began_at)
    # Two looks at 50 ms each would be the way without bells.
    assert sorted(took_s)[20] < 0.05 * SCALE


@pytest.mark.parametrize("size", [10, 200_000])
def test_small_and_large_results_reach_several_waiting_threads(
    size: int, backend: SqliteBackend, output: Output
) -> None:
    found: list[list[Record]] = []
    threads = [threading.Thread(target=lambda: found.append(list(backend.waits.wait(["a"], 20)))) for _ in range(3)]
    for thread in threads:
        thread.start()
    output(
        f"""
        backend = SqliteBackend(url, {{}})
        backend.open()
        backend.write([Record("a", "SUCCESS", bytes({size}), reply_to=sys.argv[2])])
        """,
        backend.waits.address,
    )
    for thread in threads:
        thread.join(10 * SCALE)
    assert [[len(one.payload) for one in records] for records in found] == [[size]] * 3


def test_an_address_that_leads_out_of_the_directory_is_not_followed(backend: SqliteBackend) -> None:
    assert backend._store.channels.folder is not None
    folder = Path(backend._store.channels.folder)
    # Short, for a socket's address has little room.
    victim_path = folder.parent.parent / f"v{os.getpid()}"
    (folder / "r-x").mkdir()
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as victim,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender,
    ):
        victim.bind(str(victim_path))
        victim.setblocking(False)
        try:
            address = f"x/../../../{victim_path.name}"
            sender.sendto(b"a path that leads there", f"{folder}/r-{address}")
            assert victim.recv(100) == b"a path that leads there"
            backend.write([Record("a", "SUCCESS", b"1", reply_to=address)])
            with pytest.raises(BlockingIOError):
                victim.recv(100)
        finally:
            victim_path.unlink()
            (folder / "r-x").rmdir()


def test_leftovers_of_dead_processes_are_swept_away_and_living_ones_stay(
    broker: SqliteBroker, backend: SqliteBackend, output: Output
) -> None:
    backend.waits.wait(["nothing"], 0.01)
    dead = output(
        """
        backend = SqliteBackend(url, {})
        backend.open()
        backend.waits.wait(["nothing"], 0.01)
        say(backend.waits.address)
        os._exit(0)
        """
    ).strip()
    assert broker._store.channels.folder is not None
    folder = Path(broker._store.channels.folder)
    assert (folder / f"r-{dead}").exists()
    broker._sweeper._cleaned_at = -1e9
    broker.sweep()
    assert not (folder / f"r-{dead}").exists()
    assert (folder / f"r-{backend.waits.address}").exists()


def test_threads_that_publish_at_once_share_transactions_and_get_their_own_errors(broker: SqliteBroker) -> None:
    broker._store.main.read(lambda conn: conn.setlimit(0, 100_000) if hasattr(conn, "setlimit") else None)
    commits: list[int] = []
    write = broker._store.main.write

    def counted(work, queues, parcels):
        commits.append(len(parcels))
        return write(work, queues, parcels)

    broker._store.main.write = counted  # type: ignore[method-assign]
    outcomes: dict[str, str] = {}

    def publish(name: str, size: int) -> None:
        try:
            broker.publish([message(name, properties=bytes(size))])
            outcomes[name] = "stored"
        except Exception as exc:
            outcomes[name] = type(exc).__name__

    sizes = {f"m{number}": 200_000 if number == 5 and hasattr(os, "fork") else 10 for number in range(20)}
    threads = [threading.Thread(target=publish, args=pair) for pair in sizes.items()]

    def gather() -> None:
        for thread in threads:
            thread.start()
        while len(broker._store.group_commit._waiting) < len(threads):
            time.sleep(0.001)

    # While the leader's place is taken, all others gather behind it.
    broker._store.group_commit._leader_lock.run(SCALE, gather)
    for thread in threads:
        thread.join(10 * SCALE)
    stored = {view.message.id for view in broker.admin.peek("q", 99)}
    assert stored == {name for name, outcome in outcomes.items() if outcome == "stored"}
    if hasattr(broker._store.main._conn, "setlimit"):
        assert outcomes.pop("m5") == "StoreRejected"
    assert set(outcomes.values()) == {"stored"}
    assert commits[0] == 20, "all went together first"


@pytest.mark.parametrize("is_grouped", [False, True])
def test_a_keyboard_interrupt_anywhere_in_a_publish_leaves_no_lock_behind(
    broker: SqliteBroker, is_grouped: bool
) -> None:
    def publish() -> None:
        if is_grouped:  # as if another thread were waiting
            broker._store.group_commit._waiting.append(_Batch([]))
        broker.publish([message("interrupted")])

    def later() -> bool:
        broker.publish([message("later")])
        return True

    later()
    locations = interrupted_everywhere(publish, later)

    assert locations > 20
    assert [view.message.id for view in broker.admin.peek("q", 999)].count("later") == locations + 1


def test_a_delayed_requeue_is_promoted_in_time_for_a_waiting_take(broker: SqliteBroker) -> None:
    broker.publish([message("a")])
    (one,) = broker.take(["q"], 1, 0)
    from celeriac._core.model.message import Requeue

    broker.settle([Settlement(one.receipt, Requeue(0.2))])
    assert broker.wakeups.next_due_at(["q"]) is not None
    assert [again.message.id for again in broker.take(["q"], 1, 20)] == ["a"]


def test_a_damaged_message_is_buried_with_its_reason_and_its_neighbours_go_on(broker: SqliteBroker) -> None:
    broker.publish([message("a"), message("b"), message("c")])
    second = broker.admin.peek("q", 2)[1]
    assert second.message.id == "b"
    broker._store.main.write(
        lambda conn: (
            conn.execute(
                "update message set data=x'c1c1' where key=(select key from ready order by key limit 1 offset 1)"
            ).rowcount
        )
    )
    assert [view.message.id[:7] for view in broker.admin.peek("q", 9)] == ["a", "damaged", "c"]
    settled = broker.settle([], ClaimRequest(("q",), 9))
    assert [one.message.id for one in settled.deliveries] == ["a", "c"]
    (letter,) = broker.admin.dead("q", 9)
    assert (letter.message.queue, letter.message.body, "damaged" in letter.reason) == ("q", b"\xc1\xc1", True)
    assert broker.settle([Settlement(one.receipt, Ack()) for one in settled.deliveries]).stale == ()
    assert broker.admin.drop([letter.message.id]) == 1


def test_expired_rows_are_swept_in_batches_and_their_space_is_reused(
    broker: SqliteBroker, backend: SqliteBackend, make: Callable[..., SqliteBroker]
) -> None:
    def count(table: str) -> int:
        return int(broker._store.main.read(lambda conn: conn.execute(f"select count(*) from {table}").fetchone()[0]))

    def pages() -> int:
        return int(broker._store.main.read(lambda conn: conn.execute("pragma page_count").fetchone()[0]))

    sizes = []
    for _ in range(3):
        backend.write([Record(f"{number:04d}", "SUCCESS", bytes(500), expires_s=0.0) for number in range(800)])
        assert backend.read(["0000"]) == [None]
        # A sweep has a bound, and leaves the rest to the next one.
        eventually(lambda: broker.sweep() == 0 and not count("result"))
        sizes.append(pages())
    assert sizes[0] == sizes[1] == sizes[2]

    broker.publish([message("a"), message("b")])
    taken = broker.take(["q"], 9, 0)
    from celeriac._core.model.message import Bury

    broker.settle([Settlement(one.receipt, Bury("why")) for one in taken])
    broker.admin.cancel(["gone"], keep_s=-1.0)
    make(dead_expires_s=0.0).sweep()
    assert (broker.admin.dead(None, 9), count("message"), count("cancellation")) == ([], 0, 0)


def test_a_cancellation_outlasts_its_time_while_its_message_waits(broker: SqliteBroker) -> None:
    broker.publish([message("a")])
    broker.admin.cancel(["a", "later"], keep_s=0.01)
    time.sleep(0.02)
    broker.publish([message("later")])
    broker.sweep()
    assert [(one.message.id, one.cancelled) for one in broker.take(["q"], 9, 0)] == [("a", True), ("later", False)]


def test_a_worker_notices_a_message_of_its_own_process_without_a_wakeup(tmp_path):
    """They share a connection, whose own commits SQLite's ``data_version`` does not count."""
    url = f"sqlite:///{tmp_path}/queue.db"
    with closing(SqliteBroker(url, {})) as worker, closing(SqliteBroker(url, {})) as sender:
        worker.open()
        sender.open()
        worker.wakeups.has_changed()
        assert not worker.wakeups.has_changed()
        sender.publish([message("a")])
        assert worker.wakeups.has_changed()
        assert not worker.wakeups.has_changed()
