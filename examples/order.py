"""An order that is charged once, although its worker is killed twice: `python examples/order.py`.

The durable task charges a card, waits for an approval and ships. Its worker is killed with SIGKILL while the task waits,
and the next worker while it ships. A file stands for the payment provider. Exit code 0 says that it has one charge.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

from celeriac import Celeriac, durable

WAIT_S = 60.0
app = Celeriac("order")


@dataclass
class Approval:
    """The event that the task waits for."""

    by: str


def record(action: str) -> int:
    """Add an action to the file, and return how often it has been done."""
    with Path("actions.txt").open("a") as file:
        file.write(f"{action}\n")
    return actions().count(action)


def actions() -> list[str]:
    """Return all that was done."""
    path = Path("actions.txt")
    return path.read_text().splitlines() if path.exists() else []


def charge(order_id: int) -> str:
    """Charge the card, and return the receipt."""
    record("charge")
    return f"receipt-{order_id}"


def ship(order_id: int) -> str:
    """Return the parcel. The first attempt takes long enough to be killed."""
    if record("ship") == 1:
        time.sleep(WAIT_S)
    return f"parcel-{order_id}"


@app.task(name="order.fulfil", durable=True)
def fulfil(order_id: int) -> str:
    """Charge, wait for the approval, and ship."""
    receipt = durable.step("charge", charge, order_id)
    approval = durable.wait_for("approval", Approval, timeout=timedelta(days=3))
    parcel = durable.step("ship", ship, order_id)
    return f"{parcel} for {receipt}, approved by {approval.by}"


@contextmanager
def worker() -> Iterator[None]:
    """Run a worker, and kill it at the end of the block."""
    command = [sys.executable, "-m", "celeriac", "-A", "order", "worker", "-c", "1"]
    env = {**os.environ, "PYTHONPATH": str(Path(__file__).parent), "CELERY_BROKER_URL": app.conf.broker_url}
    with subprocess.Popen(command, env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.kill()


def wait_until(has_happened: Callable[[], object]) -> None:
    """Wait for a condition, or exit."""
    deadline = time.monotonic() + WAIT_S
    while not has_happened():
        if time.monotonic() > deadline:
            sys.exit("The worker has made no progress.")
        time.sleep(0.05)


def main() -> int:
    """Run the order."""
    result = fulfil.delay(7)
    with worker():
        wait_until(lambda: app.operations.tasks.why(result.id).kind == "suspended")
        print("The card is charged.", app.operations.tasks.why(result.id).sentence)
    print("The worker is killed. Ann approves while no worker runs.")
    result.notify("approval", Approval(by="ann"))
    with worker():
        wait_until(lambda: "ship" in actions())
    print("The next worker is killed while it ships.")
    with worker():
        print("The third worker finishes:", result.get(timeout=WAIT_S))
    print(f"Charges: {actions().count('charge')}. Attempts to ship: {actions().count('ship')}.")
    return 0 if actions().count("charge") == 1 else 1


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, app:
        os.chdir(folder)
        app.conf.broker_url = f"sqlite:///{folder}/orders.db"
        sys.exit(main())
