"""A shop with tenants. Each charge, refund, mail and export is a line in the file ``ledger``, which is the shop's own data."""

from __future__ import annotations

import asyncio
import json
import os
import time
from pathlib import Path

from celeriac import Celeriac, durable


def record(kind: str, tenant: str, number: int) -> None:
    with Path("ledger").open("a") as ledger:
        ledger.write(f"{kind} {tenant} {number}\n")


def recorded(folder: Path, kind: str) -> list[tuple[str, int]]:
    """Return the tenant and the number of each line of one kind, sorted."""
    ledger = folder / "ledger"
    lines = [line.split() for line in ledger.read_text().splitlines()] if ledger.exists() else []
    return sorted((tenant, int(number)) for each, tenant, number in lines if each == kind)


def pack_while_held(tenant: str, number: int) -> None:
    record("packing", tenant, number)
    while Path("held").exists():
        time.sleep(0.05)


def make_app(**settings) -> Celeriac:
    app = Celeriac("orders", set_as_current=False, **settings)

    @app.task(name="shop.refund")
    def refund(tenant, number):
        record("refund", tenant, number)

    @app.task(name="shop.order", durable=True)
    def order(tenant, number):
        with durable.undo("charge", refund.si(tenant, number)):
            durable.step("pay", record, "charge", tenant, number)
            durable.wait_for("approval", timeout=86400)

    @app.task(name="shop.pack", durable=True)
    def pack(tenant, number, note=""):
        with durable.undo("charge", refund.si(tenant, number)):
            durable.wait_for("approval", timeout=86400)
            durable.step("pack", pack_while_held, tenant, number)
            durable.wait_for("pickup", timeout=86400)

    @app.task(name="shop.deliver", durable=True)
    def deliver(tenant, number):
        with durable.undo("charge", refund.si(tenant, number)):
            durable.step("pay", record, "charge", tenant, number)
            durable.step("tell", mail.run, tenant, number)

    @app.task(name="shop.mail")
    def mail(tenant, number):
        if Path("broken").exists():
            raise RuntimeError(("no such mailbox", "the server is busy", "the text is too long")[number % 3])
        record("mail", tenant, number)

    @app.task(name="shop.export")
    async def export(tenant, number):
        record("begin", tenant, number)
        try:
            while os.path.exists("held"):  # noqa: ASYNC110, ASYNC240, PTH110 - the test removes it in another process
                await asyncio.sleep(0.2)
            record("export", tenant, number)
        finally:
            record("end", tenant, number)

    return app


app = make_app(**json.loads(os.environ.get("ORDER_SETTINGS", "{}")))
