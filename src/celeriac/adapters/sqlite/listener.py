"""Delivery of results by datagram, from the process that stores them to the process that waits for them.

Datagrams only shorten the wait. A result is committed before it is sent and waiters also poll the database, so a lost,
duplicated or unsent datagram causes nothing but a delay.

A waiting process has a socket named ``r-ADDRESS``, and sends that address as the `reply_to` of its tasks. A datagram
carries either whole records, or only task ids, whose records the waiter then reads from the database. The flag
`all_stored` says whether the store has written all records of a batch. If it is False, the store may have kept an
earlier SUCCESS in place of one of them, so only ids are sent.

A thread waits either in one call of `SqliteResultListener.wait`, or through a watch (`SqliteWatch`), which follows many
tasks for a long time. A task may wait too, and its time limit can raise an exception at any instruction. The shield
defers such an exception while the lists of waiters are changed (`celeriac._core.model.runs.shield`).
"""

from __future__ import annotations

import errno
import re
import socket
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from celeriac._core.model.message import Record
from celeriac._core.model.runs.shield import shields
from celeriac._core.model.states import READY_STATES, SUCCESS
from celeriac._core.runtime.backoff import Backoff, PollPacer
from celeriac._core.system.notifications import DATAGRAMS_ARE_PRIVATE, datagram_receiver, datagram_sender
from celeriac.adapters.base.watch import WatchState

# A datagram must fit the sender's socket buffer. The waiter reads larger results from the database.
_DATAGRAM_BYTES_MAX = 32 * 1024
# This size fits the default buffer of every system.
_SMALL_DATAGRAM_BYTES_MAX = 2000
_ADDRESS = re.compile(r"[0-9a-f-]{36}")
# Initial and maximum interval at which a waiter polls the database while nothing arrives.
POLL_FIRST_S = 0.05
POLL_MAX_S = 1.0


class ResultDatagram(msgspec.Struct, array_like=True):
    """The content of one datagram: records, and the ids of records to read from the database."""

    records: list[Record]
    ids: list[str]


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(ResultDatagram).decode


_EMPTY_DATAGRAM = _encode(ResultDatagram([], []))


def _ids_only(records: Sequence[Record]) -> ResultDatagram:
    """Return a datagram with only the ids, for when the store may have kept an older SUCCESS instead of a record."""
    return ResultDatagram([], [record.id for record in records])


def _successes_only(datagram: ResultDatagram) -> ResultDatagram:
    """Replace all other records with their ids. A datagram can lie unread for any time, and only a SUCCESS cannot change."""
    other_ids = [record.id for record in datagram.records if record.state != SUCCESS]
    if not other_ids:
        return datagram
    successes = [record for record in datagram.records if record.state == SUCCESS]
    return ResultDatagram(successes, datagram.ids + other_ids)


def _datagrams(records: Sequence[Record], all_stored: bool, bytes_max: int = _DATAGRAM_BYTES_MAX) -> list[bytes]:
    """Encode records as datagrams of at most `bytes_max`. A record that is too large alone is replaced with its id."""
    datagram = ResultDatagram(list(records), []) if all_stored else _ids_only(records)
    data = _encode(datagram)
    if len(data) <= bytes_max:
        return [data]
    if len(records) > 1:
        half = len(records) // 2
        return _datagrams(records[:half], all_stored, bytes_max) + _datagrams(records[half:], all_stored, bytes_max)
    return [_encode(ResultDatagram([], [records[0].id]))]


def _send_records(sender: socket.socket, path: str, records: Sequence[Record], all_stored: bool) -> None:
    """Send records, or only their ids if the system refuses a datagram of their size."""
    try:
        for data in _datagrams(records, all_stored):
            sender.sendto(data, path)
    except OSError as exc:
        if exc.errno != errno.EMSGSIZE:
            raise
        for data in _datagrams(records, all_stored=False, bytes_max=_SMALL_DATAGRAM_BYTES_MAX):
            sender.sendto(data, path)


class DatagramSender:
    """The sender of results to the sockets named by their `reply_to`."""

    def __init__(self, folder: str | None) -> None:
        self._folder = folder
        self._lock = threading.Lock()
        self._socket: socket.socket | None = None

    def send(self, records: Iterable[Record], own: str, all_stored: bool) -> None:
        """Send records to every waiting process except `own`, this one. Never blocks and never raises."""
        if self._folder is None:
            return

        by_address: dict[str, list[Record]] = {}
        for record in records:
            if record.reply_to and record.reply_to != own:
                by_address.setdefault(record.reply_to, []).append(record)
        if not by_address:
            return

        with self._lock:
            if self._socket is None:
                self._socket = datagram_sender()
            for address, its_records in by_address.items():
                # The name comes from a message, so it must not be able to escape the directory.
                if _ADDRESS.fullmatch(address):
                    path = f"{self._folder}/r-{address}"
                    try:
                        _send_records(self._socket, path, its_records, all_stored and DATAGRAMS_ARE_PRIVATE)
                    except OSError:
                        continue  # no listener, or its buffer is full; the database has the result

    def close(self) -> None:
        """Close the socket. Idempotent; sending opens it again."""
        with self._lock:
            sender = self._socket
            self._socket = None
            if sender is not None:
                sender.close()

    def after_fork_in_child(self) -> None:
        """Close the inherited socket in a forked child, regardless of locks held by the parent's threads."""
        self._lock = threading.Lock()
        self.close()


class SqliteResultListener:
    """The listener through which this process's threads wait for results. One waiter reads the socket for all.

    Args:
        folder: The runtime directory, or None to rely on polling.
        read: Function that fetches records from the database.
    """

    def __init__(self, folder: str | None, read: Callable[[Sequence[str]], list[Record | None]]) -> None:
        self._folder = folder
        self.read = read

        # Acquire this lock directly: an asynchronous exception inside the condition's Python code could leave it held.
        self.lock = threading.RLock()
        self.changed = threading.Condition(self.lock)

        self._socket: socket.socket | None = None
        self._wakeup_socket: socket.socket | None = None
        """Wakes the thread that reads the socket."""
        self._path = ""
        self._reading = False
        """Whether a thread is reading the socket. The other waiters then wait for `changed`."""

        self._wanted: dict[str, int] = {}
        """By task id, the number of calls of `wait` that are waiting for it."""
        self._arrived: dict[str, Record | None] = {}
        """Received records by id. None means that the record must be read from the database."""
        self._watches: list[WatchState] = []

    def deliver(self, records: Sequence[Record], all_stored: bool) -> None:
        """Pass records stored by this process to its own waiters, without a datagram."""
        if self._wanted or self._watches:
            datagram = ResultDatagram(list(records), []) if all_stored else _ids_only(records)
            self._dispatch(datagram)
            self._wake_reader()

    def _dispatch(self, datagram: ResultDatagram) -> None:
        with self.lock:
            for record in datagram.records:
                # Datagrams from two processes may arrive out of order, but a SUCCESS is final.
                old = self._arrived.get(record.id)
                is_news = record.id in self._wanted and (old is None or old.state != SUCCESS)
                if is_news:
                    self._arrived[record.id] = record
                for wanted in self._watches:
                    wanted.offer(record)

            for task_id in datagram.ids:
                if task_id in self._wanted:
                    self._arrived[task_id] = None
                for wanted in self._watches:
                    wanted.schedule_fetch(task_id)

            self.changed.notify_all()

    def wait(self, address: str, ids: Sequence[str], wait_s: float, final: bool) -> list[Record]:
        """Return the records of `ids` as soon as there is one, or an empty list after about `wait_s`.

        With `final`, only records in a ready state count.
        """
        deadline = time.monotonic() + wait_s

        # A time limit may interrupt the wait itself, but not the bookkeeping of waiters.
        shield = shields.mine
        shield.enter()
        is_wanted = False
        try:
            self.bind(address)
            with self.lock:
                for task_id in ids:
                    self._wanted[task_id] = self._wanted.get(task_id, 0) + 1
                is_wanted = True

            # Read only after registering, so that no result stored in between is missed.
            backoff = Backoff(POLL_FIRST_S, POLL_MAX_S)
            while True:
                found = [record for record in self.read(ids) if record is not None]
                if final and found:
                    found = [record for record in found if record.state in READY_STATES]
                left_s = deadline - time.monotonic()
                if found or left_s <= 0:
                    return found

                found = self.wait_until(lambda: self._collect(ids, final), min(left_s, backoff.next_delay()))
                if found:
                    return found
        finally:
            if is_wanted:
                self._unsubscribe(ids)
            shield.leave()

    def _unsubscribe(self, ids: Sequence[str]) -> None:
        with self.lock:
            for task_id in ids:
                count = self._wanted[task_id] - 1
                if count:
                    self._wanted[task_id] = count
                else:
                    del self._wanted[task_id]
                    self._arrived.pop(task_id, None)

    def _collect(self, ids: Sequence[str], final: bool) -> list[Record] | None:
        """Return the received records for `ids`: an empty list if the database must be read, None if nothing arrived."""
        arrived = self._arrived
        if not arrived:
            return None
        # A record is kept for as long as any thread waits for it. A None is removed, so that it causes only one read.
        available = [task_id for task_id in ids if task_id in arrived]
        records = [arrived[task_id] or arrived.pop(task_id) for task_id in available]
        found = [record for record in records if record is not None and (not final or record.state in READY_STATES)]
        if found or None in records:  # for None, the caller has to read the database
            return found
        return None

    def wait_until(self, available: Callable[[], list[Record] | None], wait_s: float) -> list[Record]:
        """Return the first result of `available` that is not None, or an empty list after `wait_s`.

        `available` is called with the lock held, whenever something has arrived. The caller must have entered the
        shield.
        """
        deadline = time.monotonic() + wait_s
        shield = shields.mine
        while True:
            if shield.pending_interrupt is not None:
                # Leave the shield for a moment, so that the pending interrupt is raised. `bool` is a call without
                # effect.
                shield.opened(bool)

            with self.lock:
                found = available()
                if found is not None:
                    return found
                left_s = deadline - time.monotonic()
                if left_s <= 0:
                    return []
                if self._reading or self._socket is None:
                    self.changed.wait(left_s)
                    continue
                self._reading = True

            try:
                self._receive(left_s)
            finally:
                with self.lock:
                    self._reading = False
                    self.changed.notify_all()

    def _receive(self, wait_s: float) -> None:
        receiver = self._socket
        if receiver is None:
            return
        try:
            receiver.settimeout(max(wait_s, 0.001))
            data = shields.mine.opened(lambda: receiver.recv(_DATAGRAM_BYTES_MAX * 2))
        except OSError:
            return  # timed out or closed meanwhile; the caller polls the database
        with suppress(msgspec.MsgspecError, UnicodeDecodeError):
            datagram = _decode(data)
            # On a system where other users can send to the socket, a record may be forged, so only the ids are used.
            trusted = _successes_only(datagram) if DATAGRAMS_ARE_PRIVATE else ResultDatagram([], datagram.ids)
            self._dispatch(trusted)

    # ---------------------------------------------------------------- watches

    def add_watch(self, wanted: WatchState) -> None:
        """Start passing incoming records to a watch."""
        with self.lock:
            self._watches.append(wanted)

    def remove_watch(self, wanted: WatchState) -> None:
        """Stop passing records to a watch."""
        with self.lock, suppress(ValueError):
            self._watches.remove(wanted)

    def wake_waiters(self) -> None:
        """Make all waiters check again. The caller must hold the lock."""
        self.changed.notify_all()
        self._wake_reader()

    def _wake_reader(self) -> None:
        wakeup_socket = self._wakeup_socket
        if wakeup_socket is not None and self._reading:
            with suppress(OSError):  # if full, the reader wakes anyway; if gone, it times out
                wakeup_socket.sendto(_EMPTY_DATAGRAM, self._path)

    # ---------------------------------------------------------------- the socket

    def bind(self, address: str) -> None:
        """Create and bind the socket, unless that has been done."""
        with self.lock:
            if self._folder is None or self._socket is not None:
                return
            path = f"{self._folder}/r-{address}"
            with suppress(OSError):  # without a socket, waiters poll the database
                self._wakeup_socket = self._wakeup_socket or datagram_sender()
                self._socket = datagram_receiver(path)
                self._path = path

    def close(self) -> None:
        """Remove the socket. Waiters continue by polling. Idempotent."""
        with self.lock:
            receiver = self._socket
            self._socket = None
            wakeup_socket = self._wakeup_socket
            self._wakeup_socket = None
            if receiver is not None:
                receiver.close()
                with suppress(OSError):
                    Path(self._path).unlink()
            if wakeup_socket is not None:
                wakeup_socket.close()

    def after_fork_in_child(self) -> None:
        """Close the inherited sockets in a forked child, leaving the parent's socket file in place."""
        for inherited in (self._socket, self._wakeup_socket):
            if inherited is not None:
                inherited.close()
        self._socket = None
        self._wakeup_socket = None
        self.lock = threading.RLock()
        self.changed = threading.Condition(self.lock)
        self._reading = False
        self._wanted = {}
        self._arrived = {}
        self._watches = []


class SqliteWatch:
    """A long-lived wait for many results in a SQLite store."""

    def __init__(self, result_listener: SqliteResultListener) -> None:
        self._result_listener = result_listener
        self._wanted = WatchState()
        """The watched ids, their pending updates, and the *unseen* ids, which have to be read from the database."""
        self._backoff = Backoff(2 * POLL_FIRST_S, POLL_MAX_S)
        """The delays that follow the first poll."""
        # Spend at most a tenth of the time polling, however many ids are watched.
        self._pacer = PollPacer(10)
        self._next_poll_at = time.monotonic() + POLL_FIRST_S
        """When to poll the database next for results whose datagram did not arrive."""
        result_listener.add_watch(self._wanted)

    def add(self, ids: Sequence[str]) -> None:
        """Start watching `ids`."""
        result_listener = self._result_listener
        with result_listener.lock:
            self._wanted.add(ids)
            result_listener.wake_waiters()

    def discard(self, ids: Sequence[str]) -> None:
        """Stop watching `ids`."""
        with self._result_listener.lock:
            self._wanted.discard(ids)

    def wait(self, wait_s: float) -> list[Record]:
        """Return new records, each change once, or an empty list after about `wait_s` or after `wake`."""
        shield = shields.mine
        shield.enter()
        try:
            return self._wait(time.monotonic() + wait_s)
        finally:
            shield.leave()

    def _wait(self, deadline: float) -> list[Record]:
        result_listener = self._result_listener
        wanted = self._wanted
        while True:
            with result_listener.lock:
                unseen = wanted.unseen()
            if unseen:
                self._poll(unseen)

            now = time.monotonic()
            found = result_listener.wait_until(self._collect, min(deadline, self._next_poll_at) - now)
            now = time.monotonic()

            with result_listener.lock:
                if found or wanted.woken or now >= deadline:
                    wanted.woken = False
                    if found:
                        # Under heavy traffic the small socket buffer may drop datagrams, so poll sooner.
                        self._backoff.reset()
                    return found
                if now >= self._next_poll_at:
                    wanted.schedule_recheck()
                    self._next_poll_at = now + self._backoff.next_delay()

    def _poll(self, unseen: Sequence[str]) -> None:
        began_at = time.monotonic()
        try:
            records = self._result_listener.read(unseen)
        except BaseException:
            with self._result_listener.lock:
                for task_id in unseen:
                    self._wanted.schedule_fetch(task_id)
            raise

        with self._result_listener.lock:
            for record in records:
                if record is not None:
                    self._wanted.offer(record)

        now = time.monotonic()
        self._next_poll_at = max(self._next_poll_at, now + self._pacer.pause_after(now - began_at))

    def _collect(self) -> list[Record] | None:
        """Return new records, an empty list if the caller must poll or was woken, or None to keep waiting."""
        wanted = self._wanted
        found = wanted.pop_updates()
        ends_wait = found or wanted.woken or wanted.has_unseen()
        return found if ends_wait else None

    def wake(self) -> None:
        """Make a blocked `wait` return."""
        with self._result_listener.lock:
            self._wanted.woken = True
            self._result_listener.wake_waiters()

    def close(self) -> None:
        """Stop watching. Idempotent."""
        self._result_listener.remove_watch(self._wanted)
        self.wake()
