"""The arguments of the workloads, and the counter of finished tasks. Every system imports this module."""

from __future__ import annotations

import mmap
import os
import threading
import uuid
from datetime import datetime, timezone
from decimal import Decimal
from typing import Any

STORE = os.environ.get("BENCH_STORE", "")
ORDER: dict[str, Any] = {
    "id": uuid.UUID("5f0c1a52-3c1e-4b7a-9d55-0e8a6f3b2c41"),
    "placed_at": datetime(2026, 3, 14, 9, 26, 53, 589793, timezone.utc),
    "customer": {"id": 48213, "name": "Ada Lovelace", "email": "ada@example.com"},
    "currency": "EUR",
    "lines": [{"sku": f"SKU-{n:05}", "quantity": n % 3 + 1, "price": Decimal("19.99") + n} for n in range(12)],
}
DOCUMENT = ('<p class="line">The quick brown fox jumps over the lazy dog, 0123456789.</p>\n' * 4000)[: 256 * 1024]
ROWS = [
    {"id": n, "name": f"Zoë Müller {n}", "city": "Kraków", "score": n / 8, "paid": n % 2 == 0 or None}
    for n in range(3200)
]
HEADERS = {"tenant": "acme", "trace_id": "4bf92f3577b34da6a3ce929d0e0e4736"}
_SLOTS = 509


def article() -> dict[str, Any]:
    """Return 256 KB of non-ASCII text inside a mapping. The text is new each time, because a string caches its UTF-8."""
    return {"id": 7, "page": {"title": "Café", "html": DOCUMENT + "é"}}


def receipt_for(order: dict[str, Any]) -> dict[str, Any]:
    """Return the result of the order task. Some systems deliver the prices as text."""
    return {"id": order["id"], "total": sum(Decimal(line["price"]) * line["quantity"] for line in order["lines"])}


class Counter:
    """The number of task bodies that ran, in a shared file with one slot for each process."""

    def __init__(self, path: str) -> None:
        fd = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        os.ftruncate(fd, _SLOTS * 8)
        self._slots = memoryview(mmap.mmap(fd, _SLOTS * 8)).cast("Q")
        os.close(fd)
        self._lock = threading.Lock()

    def add(self) -> None:
        """Count one task."""
        with self._lock:
            self._slots[os.getpid() % _SLOTS] += 1

    def total(self) -> int:
        """Return the count of all processes."""
        return sum(self._slots)
