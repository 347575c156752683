"""The program that runs in a client process. `celeriac_conformance.clients` starts it and sends it commands.

It reads length-prefixed msgpack frames from standard input and replies on standard output. To start quickly, it
imports neither pytest nor Hypothesis.
"""

from __future__ import annotations

import importlib
import struct
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from typing import IO, Any

import msgspec

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.message import Ack, Message, Receipt, Record, Requeue, Settlement
from celeriac._core.model.ports import SlotTableFile
from celeriac._core.model.workflows.chords import ChordHeader
from celeriac._core.pools.slot_table import RECORD_BYTES
from celeriac._core.system.files import write_at
from celeriac_conformance.broker.taking import take_as_worker, ways_to_wait
from celeriac_conformance.chords import loops
from celeriac_conformance.kv import loops as kv_loops

HEADER = struct.Struct("!I")
"""The length of the frame that follows."""

_PARTS = ("admin", "bus", "lanes", "chords", "kv", "waits")
_CHURN_BATCH = 32
_RELAY_BATCH = 3
_RELEASE_EACH = 7
"""The ``churn`` command releases every seventh first delivery, to exercise redelivery."""


class AdapterSpec(msgspec.Struct, frozen=True):
    """The adapter for a client to open: its class as ``module:name``, and the constructor arguments."""

    adapter: str
    url: str
    options: dict[str, Any]


class ClientReply(msgspec.Struct, frozen=True):
    """The reply to one command: its return value, or the text of the exception it raised."""

    value: Any = None
    error: str = ""


_ARGUMENTS: Mapping[str, Any] = {
    "publish": tuple[list[Message]],
    "settle": tuple[list[Settlement]],
    "extend": tuple[list[Receipt], float],
    "record_start": tuple[list[Receipt]],
    "write": tuple[list[Record]],
    "register_chords": tuple[list[ChordHeader]],
    "timed_write": tuple[list[Record]],
    "publish_topic": tuple[str, bytes],
    "timed_publish_topic": tuple[str, bytes],
}
"""Argument types of the commands that need conversion. All other commands take plain values."""


class _CommandHandler:
    """Executes commands: the adapter's own methods, and composite commands built from them."""

    def __init__(self, adapter: Any, output: IO[bytes]) -> None:
        self._adapter = adapter
        self._output = output
        self._slot_table: SlotTableFile | None = None
        self._own: Mapping[str, Callable[..., object]] = {
            "register_owner": self._register_owner,
            "take": lambda *arguments: take_as_worker(adapter, *arguments),
            "mark": self._mark,
            "churn": self._churn,
            "publish_on": self._publish_on,
            "write_on": self._write_on,
            "relay_on": self._relay_on,
            "pick_on": self._pick_on,
            "ping": lambda: None,
            "address": self._address,
            "timed_write": lambda records: _timed(adapter.write, records),
            "timed_publish_topic": lambda topic, data: _timed(adapter.bus.publish_topic, topic, data),
            "scan": lambda prefix: list(adapter.kv.scan(prefix)),
            "add_on": lambda *arguments: kv_loops.add_on(adapter.kv, *arguments),
            "swap_on": lambda *arguments: kv_loops.swap_on(adapter.kv, *arguments),
            "lock_on": lambda *arguments: kv_loops.lock_on(adapter.kv, *arguments),
            "win_on": lambda *arguments: kv_loops.win_on(adapter.kv, *arguments),
            "add_results_on": lambda *arguments: loops.add_results_on(adapter.chords, *arguments),
        }

    def send(self, answer: ClientReply) -> None:
        """Send a reply to the controlling process."""
        frame = msgspec.msgpack.encode(answer)
        self._output.write(HEADER.pack(len(frame)) + frame)
        self._output.flush()

    def perform(self, command: str, arguments: Sequence[Any]) -> object:
        """Execute one command and return its result."""
        kind = _ARGUMENTS.get(command)
        if kind is not None:
            arguments = msgspec.convert(arguments, kind)
        return self._find(command)(*arguments)

    def _find(self, command: str) -> Any:
        """Return the composite command, or else the method of the adapter or of one of its parts."""
        if command in self._own:
            return self._own[command]
        parts = [getattr(self._adapter, name, None) for name in _PARTS]
        for owner in (*parts, self._adapter):
            if hasattr(owner, command):
                return getattr(owner, command)
        raise CeleriacError(f"neither the adapter nor its parts have a method {command!r}")

    def _address(self) -> str:
        """Return this process's reply address, once it can receive results."""
        self._adapter.waits.declare_reply_queue()
        return str(self._adapter.waits.address)

    def _register_owner(self, slot_table_bytes: int) -> bool:
        self._slot_table = self._adapter.register_owner(slot_table_bytes)
        return self._slot_table is not None

    def _mark(self, slot: int, key: int) -> None:
        """Record in the slot table that `slot` runs the message `key`, as a child does before the task body."""
        if self._slot_table is None:
            raise CeleriacError("this client has no slot table: send it the register_owner command first")
        offset = self._slot_table.offset + RECORD_BYTES * slot
        write_at(self._slot_table.fd, struct.pack("=Q", key), offset)

    def _churn(self, queues: Sequence[str], idle_s: float) -> list[tuple[str, int]]:
        """Take and acknowledge until the queues are idle for `idle_s`. Return the acknowledged (id, attempt) pairs."""
        done: list[tuple[str, int]] = []
        fresh = 0
        while True:
            deliveries = take_as_worker(self._adapter, queues, _CHURN_BATCH, idle_s)
            if not deliveries:
                return done
            settlements: list[Settlement] = []
            for delivery in deliveries:
                fresh += not delivery.redelivered
                back = not delivery.redelivered and fresh % _RELEASE_EACH == 0
                settlements.append(Settlement(delivery.receipt, Requeue() if back else Ack()))
                if not back:
                    done.append((delivery.message.id, delivery.receipt.attempt))
            stale = self._adapter.settle(settlements).stale
            if stale:
                raise CeleriacError(f"claims were lost while they were held: {stale}")

    def _publish_on(self, queue: str, prefix: str, batch: int) -> None:
        """Publish batches until killed, replying with the ids of each confirmed batch."""
        number = 0
        while True:
            ids = [f"{prefix}-{number}-{index}" for index in range(batch)]
            self._adapter.publish([Message(one, "t", queue, b"{}", b"[]") for one in ids])
            self.send(ClientReply(ids))
            number += 1

    def _relay_on(self, queue: str, next_queue: str) -> None:
        """Settle messages until killed, replying with the ids of each confirmed batch.

        Each message is acknowledged together with a record of its id and a follow-up ``<id>-next``.
        """
        while True:
            deliveries = take_as_worker(self._adapter, [queue], _RELAY_BATCH, 0.1)
            ids = [delivery.message.id for delivery in deliveries]
            batch = [
                Settlement(
                    delivery.receipt,
                    Ack(),
                    (Record(one, "SUCCESS", one.encode()),),
                    (Message(f"{one}-next", "t", next_queue, b"{}", b"[]"),),
                )
                for one, delivery in zip(ids, deliveries, strict=True)
            ]
            stale = self._adapter.settle(batch).stale
            if stale:
                raise CeleriacError(f"claims were lost while they were held: {stale}")
            self.send(ClientReply(ids))

    def _pick_on(self, queue: str, count: int, wait_s: float, way: str) -> None:
        """Take and acknowledge messages one at a time, replying with each id and its monotonic arrival time."""
        take = ways_to_wait(self._adapter)[way]
        for _ in range(count):
            (got,) = take([queue], 1, wait_s)
            here_at = time.monotonic()
            self._adapter.settle([Settlement(got.receipt, Ack())])
            self.send(ClientReply([got.message.id, here_at]))

    def _write_on(self, prefix: str, reply_to: str) -> None:
        """Write records for `reply_to` until killed, replying with the id of each confirmed record."""
        number = 0
        while True:
            one = f"{prefix}-{number}"
            self._adapter.write([Record(one, "SUCCESS", one.encode(), reply_to=reply_to)])
            self.send(ClientReply([one]))
            number += 1


def _timed(method: Callable[..., object], *arguments: object) -> tuple[float, float]:
    """Call an adapter method and return its start and end times on the monotonic clock."""
    began = time.monotonic()
    method(*arguments)
    return began, time.monotonic()


def load(path: str) -> Any:
    """Import and return the class at ``module:name``."""
    module, _, name = path.partition(":")
    found: Any = importlib.import_module(module)
    for part in name.split("."):
        found = getattr(found, part)
    return found


def _next_request(source: IO[bytes]) -> tuple[str, Sequence[Any]] | None:
    header = source.read(HEADER.size)
    if len(header) < HEADER.size:
        return None
    return msgspec.msgpack.decode(source.read(HEADER.unpack(header)[0]), type=tuple[str, list[Any]])


def main(text: str) -> None:
    """Open the adapter that `text` (a JSON `AdapterSpec`) describes, then execute commands until end of input."""
    spec = msgspec.json.decode(text, type=AdapterSpec)
    adapter = load(spec.adapter)(spec.url, spec.options)
    handler = _CommandHandler(adapter, sys.stdout.buffer)
    adapter.open()
    handler.send(ClientReply())
    while (asked := _next_request(sys.stdin.buffer)) is not None:
        command, arguments = asked
        try:
            handler.send(ClientReply(handler.perform(command, arguments)))
        except Exception as exc:
            handler.send(ClientReply(error=f"{type(exc).__name__}: {exc}"))
    adapter.close()


if __name__ == "__main__":
    main(sys.argv[1])
