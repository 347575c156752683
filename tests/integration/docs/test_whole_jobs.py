"""The recipes for whole jobs keep their promises on PostgreSQL, with real workers that are killed.

test_sessions.py runs the commands and the tests that the pages show. Here, a request or a write is held up at the moment
that matters, so no test depends on hitting that moment by chance.
"""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections import defaultdict
from datetime import datetime, timedelta, timezone
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import httpx
import pytest
from starlette.applications import Starlette
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from celeriac.operations import FailureFilter
from celeriac.testing import Sandbox
from support.console import serving
from support.recipes import DjangoRecipe, Recipe, contacts_file, files_of
from support.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("page", "names"),
    [
        ("outgoing-webhooks", ["webhooks.py"]),
        ("import-a-file", ["importer.py"]),
        ("sync-accounts", ["accounts.py"]),
        ("allowed-hours", ["mails.py"]),
        ("mail-campaign", ["campaigns.py"]),
        ("billing-by-period", ["billing/models.py", "billing/tasks.py", "billing/customers.py"]),
    ],
)
def test_a_program_has_at_most_120_lines(page, names):
    program = "".join(files_of(page)[name] for name in names)
    assert len(program.splitlines()) <= 120


class Received(NamedTuple):
    body: Any
    headers: Any
    at: float


class Receiver:
    """An HTTP server. Each path gives its prepared answers and then 200, but none while it is in `silent`."""

    def __init__(self):
        self.url = ""
        self.answers = defaultdict(list)
        self.requests = defaultdict(list)
        self.silent = set()

    async def answer(self, request):
        path = request.path_params["path"]
        self.requests[path].append(Received(await request.json(), request.headers, time.time()))
        while path in self.silent:  # noqa: ASYNC110 - another thread changes it
            await asyncio.sleep(0.02)
        return self.answers[path].pop(0) if self.answers[path] else Response()

    def wait_for(self, path, count):
        eventually(lambda: len(self.requests[path]) >= count, WAIT_S, f"{count} requests to {path}")
        return self.requests[path]

    def expect(self, path, numbers):
        assert [request.body["number"] for request in self.wait_for(path, len(numbers))] == numbers


@pytest.fixture
def receiver():
    receiver = Receiver()
    with serving(Starlette(routes=[Route("/{path}", receiver.answer, methods=["POST"])])) as client:
        receiver.url = str(client.base_url)
        yield receiver
        receiver.silent.clear()


# Outgoing webhooks


@pytest.fixture
def webhooks(tmp_path, postgres_url):
    with Recipe("outgoing-webhooks", tmp_path, postgres_url) as recipe:
        yield recipe


def register(webhooks, receiver, customer):
    with webhooks.program.engine.begin() as connection:
        return webhooks.program.register(connection, customer, f"{receiver.url}/{customer}")


def publish(webhooks, customer, *numbers):
    with webhooks.program.engine.begin() as connection:
        for number in numbers:
            webhooks.program.publish(connection, customer, {"number": number})


def test_webhooks_stay_in_order_through_a_kill_retries_and_resending(webhooks, receiver):
    endpoints = {name: register(webhooks, receiver, name) for name in ("killed", "busy", "picky")}
    with webhooks.program.engine.connect() as connection:
        webhooks.program.publish(connection, "killed", {"number": 0})
        connection.rollback()
    receiver.silent.add("killed")
    publish(webhooks, "killed", 1, 2, 3)
    webhooks.start_worker("-c", "1")
    receiver.expect("killed", [1])
    webhooks.site.kill_workers()
    receiver.silent.clear()

    receiver.answers["busy"] = [Response(None, 429, {"Retry-After": "2"}), Response(None, 500), Response(None, 400)]
    receiver.answers["picky"] = [Response(None, 422), Response(None, 422)]
    publish(webhooks, "busy", 1, 2)
    publish(webhooks, "picky", 1, 2, 3)
    for name in ("one", "two"):
        webhooks.start_worker("-c", "2", "-n", name, is_awaited=False)
    receiver.expect("busy", [1, 1, 1, 2])
    asked, repeated, *_ = receiver.requests["busy"]
    assert repeated.at - asked.at > 1.9  # a start may be reserved slightly ahead
    receiver.expect("killed", [1, 1, 2, 3])
    receiver.expect("picky", [1, 2, 3])

    receiver.silent.add("picky")
    publish(webhooks, "picky", 4, 5)
    assert webhooks.program.resend_rejected(endpoints["picky"]) == 2
    publish(webhooks, "picky", 6)
    receiver.silent.clear()
    receiver.expect("picky", [1, 2, 3, 4, 5, 1, 2, 6])
    for requests in receiver.requests.values():
        pairs = {(request.body["number"], request.headers["Webhook-Id"]) for request in requests}
        numbers, ids = zip(*pairs, strict=True)
        assert len(pairs) == len(set(numbers)) == len(set(ids))


def test_dead_and_slow_endpoints_hold_up_nobody_else(webhooks, receiver):
    program = webhooks.program
    endpoints = {name: register(webhooks, receiver, name) for name in ("dead", "gone", "away", "well")}
    for name in ("dead", "gone"):
        receiver.answers[name] = [Response(None, 500)]
        # The last attempt. The test on the page goes through the hours before it.
        program.deliver.delay(
            name, endpoints[name], f"{receiver.url}/{name}", {"number": 1}, failures=len(program.DELAYS_S)
        )
        publish(webhooks, name, 2)
    receiver.answers["away"] = [Response(None, 503, {"Retry-After": "Fri, 01 Jan 2100 00:00:00 GMT"})]
    publish(webhooks, "away", 1, 2)
    webhooks.start_worker("-c", "6")
    eventually(lambda: webhooks.site.worker.output().count("retry: Retry in") == 3, WAIT_S)
    assert f"endpoint={endpoints['dead']}" in webhooks.site.cli("queues", "keys", "webhooks").stderr
    deletion = webhooks.site.cli("queues", "delete", "webhooks", "--match", f"endpoint={endpoints['gone']}", "--yes")
    assert deletion.returncode == 0, deletion.stderr

    for _ in range(8):
        register(webhooks, receiver, "slow")
    receiver.silent.add("slow")
    publish(webhooks, "slow", 1)
    receiver.wait_for("slow", 4)
    publish(webhooks, "dead", 3)
    publish(webhooks, "well", *range(5))
    receiver.expect("well", [*range(5)])
    assert [len(receiver.requests[name]) for name in ("slow", "dead", "gone", "away")] == [4, 1, 1, 1]

    receiver.silent.clear()
    for endpoint in endpoints.values():
        program.resume(endpoint)
    publish(webhooks, "gone", 3)
    receiver.expect("dead", [1, 1, 2, 3])
    receiver.expect("gone", [1, 3])
    receiver.expect("away", [1, 1, 2])
    receiver.expect("slow", [1] * 8)


def test_a_customer_gets_20_requests_a_second_over_all_endpoints(webhooks, monkeypatch):
    monkeypatch.setattr(webhooks.program, "post", lambda *_: httpx.Response(200))
    for _ in range(10):
        register(webhooks, Receiver(), "acme")
    with Sandbox(webhooks.program.app) as sandbox:
        publish(webhooks, "acme", *range(10))
        assert len(sandbox.advance(1.96)) == 40


def test_an_answer_that_takes_too_long_counts_as_a_failure(webhooks, monkeypatch):
    register(webhooks, Receiver(), "acme")
    with Sandbox(webhooks.program.app) as sandbox:
        monkeypatch.setattr(httpx, "stream", lambda *_args, **_kwargs: sandbox.advance(31))
        publish(webhooks, "acme", 1)
        sandbox.drain()
        assert sandbox.sent[1].kwargs == {"failures": 1}
        by_keyword = {"customer": "acme", "endpoint": 9, "url": "", "event": {}}
        webhooks.program.deliver.delay(**by_keyword)
        sandbox.advance(0.5)
        assert by_keyword | {"failures": 1} in [sent.kwargs for sent in sandbox.sent]


# The import


@pytest.fixture
def importer(tmp_path, postgres_url):
    with Recipe("import-a-file", tmp_path, postgres_url) as recipe:
        yield recipe


def start_import(importer, file):
    return importer.program.app.AsyncResult(str(importer.program.start_import(file)["id"]))


def outcome(importer, result):
    """Wait for the end of an import and of all writes. Return its state and the number of contacts."""
    result.get(timeout=WAIT_S, propagate=False)
    eventually(lambda: not importer.count("pg_locks WHERE relation = 'contact'::regclass"), WAIT_S)
    return result.state, importer.count("contact")


def suspension_count(importer):
    return importer.site.worker.output().count("suspended")


def test_an_import_has_each_row_once_after_a_kill_before_and_during_commits(importer):
    with (
        importer.blocking("INSERT ON contact", "NEW.name = 'writing'"),
        importer.blocking("INSERT ON contact", "NEW.name = 'committing'", at_commit=True),
    ):
        result = start_import(importer, contacts_file("done", "done", "writing", "committing"))
        importer.start_worker("-c", "3")
        importer.wait_until_blocked(2)
        eventually(lambda: result.progress().percent == 50, WAIT_S)
        importer.site.kill_workers()
    importer.start_worker("-c", "2")
    assert outcome(importer, result) == ("SUCCESS", 2000)
    assert importer.rows("SELECT count(DISTINCT email) FROM contact") == [(result.get(),)]

    importer.program.cancel_import(result.id)
    assert outcome(importer, importer.program.app.AsyncResult(result.id)) == ("SUCCESS", 2000)


def test_the_undo_waits_for_commits_and_survives_a_lost_connection_a_kill_and_another_cancel(importer):
    with importer.blocking("DELETE ON contact"):
        with importer.blocking("INSERT ON contact", at_commit=True):
            result = start_import(importer, contacts_file(*"abcdefgh"))
            importer.start_worker("-c", "5")
            importer.wait_until_blocked(4)
            importer.program.cancel_import(result.id)
            eventually(lambda: suspension_count(importer) >= 2, WAIT_S)
        eventually(lambda: importer.count("contact") == 2000, WAIT_S)
        (undo,) = eventually(importer.blocked_sessions, WAIT_S)
        importer.rows(f"SELECT pg_terminate_backend({undo})")
        eventually(lambda: set(importer.blocked_sessions()) - {undo}, WAIT_S)
        importer.site.kill_workers()
        importer.program.cancel_import(result.id)
        assert (result.ready(), importer.count("contact")) == (False, 2000)
    importer.start_worker("-c", "1")
    assert outcome(importer, result) == ("REVOKED", 0)


@pytest.mark.parametrize(
    ("signum", "at_commit"),
    [
        pytest.param(signal.SIGKILL, True, id="killed-committing"),
        pytest.param(signal.SIGKILL, False, id="killed-writing", marks=pytest.mark.proof),
        pytest.param(signal.SIGSTOP, True, id="frozen-committing", marks=pytest.mark.proof),
        pytest.param(signal.SIGSTOP, False, id="frozen-writing", marks=pytest.mark.proof),
    ],
)
def test_the_chunk_of_a_lost_worker_does_not_commit_after_the_undo(importer, signum, at_commit):
    with importer.blocking("INSERT ON contact", at_commit=at_commit):
        result = start_import(importer, contacts_file("a"))
        lost = importer.start_worker("-c", "1", "-n", "lost")
        importer.wait_until_blocked()
        pids = lost.tree()
        for pid in reversed(pids):
            os.kill(pid, signal.SIGSTOP)
        if signum == signal.SIGKILL:
            lost.kill_all()
        importer.program.cancel_import(result.id)
        importer.start_worker("-c", "2")
        result.get(timeout=WAIT_S, propagate=False)
    if signum == signal.SIGSTOP:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)
    assert outcome(importer, result) == ("REVOKED", 0)


def test_the_undo_after_an_invalid_row_waits_for_the_other_chunks(importer):
    never_started = start_import(importer, contacts_file("a"))
    importer.program.cancel_import(never_started.id)
    with importer.blocking("INSERT ON contact", "NEW.name = 'slow'", at_commit=True):
        result = start_import(importer, contacts_file("a", "slow") + b"Bob,no address\n")
        importer.start_worker("-c", "3")
        importer.wait_until_blocked()
        eventually(lambda: result.progress().done == 2, WAIT_S)
    assert outcome(importer, result) == ("FAILURE", 0)
    assert outcome(importer, never_started) == ("REVOKED", 0)
    assert "IntegrityError" in importer.site.cli("failures").stdout

    importer.execute("ALTER TABLE contact DROP CONSTRAINT contact_email_check")
    failures = importer.program.app.operations.failures
    # The import has given up, so it is not retried, and stays among the failures.
    assert failures.retry(FailureFilter()).count == 0
    assert [each.message.id for each in failures.list().tasks] == [result.id]
    assert outcome(importer, importer.program.app.AsyncResult(result.id)) == ("FAILURE", 0)


# Billing by period

_BILLING_IMPORTS = """
import time
from datetime import datetime, timedelta, timezone
from unittest import mock
from zoneinfo import ZoneInfo

from django.db import transaction

from billing.customers import change_timezone, pause, resume, sign_up
from billing.models import Charge
from celeriac._core.model.times.clock import CallerClock
from celeriac.testing import Sandbox
from mysite import app

def days_ago(days):
    return mock.patch.object(CallerClock, "wall", return_value=time.time() - days * 86400)

def charge(name, made_at, cents=1):
    Charge.objects.create(customer_id=name, made_at=made_at, cents=cents)
"""
_INVOICES = "SELECT customer_id, day, cents FROM billing_invoice ORDER BY customer_id, day"


@pytest.fixture
def billing(tmp_path, postgres_url, receiver):
    addresses = {"http://127.0.0.1:9": receiver.url}
    with DjangoRecipe("billing-by-period", tmp_path, postgres_url, addresses, _BILLING_IMPORTS) as recipe:
        yield recipe


def zone_at_hour(hour):
    """Return a time zone in which it is that hour now, so that no night begins during a test."""
    zones = (ZoneInfo(f"Etc/GMT{offset:+}") for offset in range(-12, 12))
    now = datetime.now(timezone.utc)
    return next(zone for zone in zones if now.astimezone(zone).hour == hour)


def trigger(billing, name):
    return billing.run(f"print(app.schedules.trigger('bill-{name}').get(timeout={WAIT_S}))")


def schedule_names(billing):
    return billing.run("print(*sorted(each.name for each in app.schedules.list()))").split()


def test_missed_nights_are_billed_once_with_two_schedulers_and_kills(billing, receiver):
    zones = {"east": zone_at_hour(18).key, "west": zone_at_hour(8).key, "paused": zone_at_hour(12).key}
    billing.run(f"""
        for name, zone in {zones}.items():
            with days_ago(3):
                sign_up(name, zone)
            for days in (3, 2, 1, 0):
                day = datetime.now(ZoneInfo(zone)) - timedelta(days=days)
                charge(name, day.replace(hour=0, minute=0), 10**days)
                charge(name, day.replace(hour=23, minute=59), 10**days)
        pause("paused")
        for name, zone in {zones}.items():
            change_timezone(name, zone)  # this neither forgets the missed nights nor ends the pause
    """)
    expected = [
        (name, datetime.now(ZoneInfo(zones[name])).date() - timedelta(days=days), 2 * 10**days)
        for name in ("east", "west")
        for days in (3, 2, 1)
    ]

    receiver.silent.add("invoices")
    with (
        billing.blocking("UPDATE ON billing_invoice", "NEW.customer_id = 'east' AND NEW.cents = 200"),
        billing.blocking("UPDATE ON billing_invoice", "NEW.customer_id = 'west'", at_commit=True),
    ):
        for name in ("one", "two"):
            billing.start_worker("-B", "-c", "2", "-n", name, is_awaited=False)
        billing.wait_until_blocked(2)
        receiver.wait_for("invoices", 1)
        billing.site.kill_workers()
    receiver.silent.clear()
    billing.run("resume('paused')")
    billing.start_worker("-B", "-c", "2")

    assert trigger(billing, "east") == "None"
    requests = receiver.wait_for("invoices", 7)
    assert billing.rows(_INVOICES) == expected
    collected = sorted((request.headers["Idempotency-Key"], request.body["cents"]) for request in requests)
    assert collected == [(f"{name}/{day}", cents) for name, day, cents in [expected[0], *expected]]
    assert trigger(billing, "paused") == "2220"


def test_a_signup_that_is_rolled_back_leaves_no_schedule_and_is_never_billed(billing, receiver):
    zone = zone_at_hour(12)
    billing.run(f"""
        import pytest

        def sign_up_and_charge(name, zone={zone.key!r}):
            sign_up(name, zone)
            charge(name, datetime.now(timezone.utc) - timedelta(days=1))

        with days_ago(1):
            with pytest.raises(KeyError), transaction.atomic():
                sign_up_and_charge("failed-view")
                raise KeyError
            with transaction.atomic():
                sign_up_and_charge("kept")
                with pytest.raises(KeyError), transaction.atomic():
                    sign_up_and_charge("failed-savepoint")
                    raise KeyError
            with pytest.raises(Exception, match="Mars/Olympus"):
                sign_up_and_charge("unknown-zone", "Mars/Olympus")
    """)
    assert schedule_names(billing) == ["bill-kept"]
    assert billing.rows("SELECT name FROM billing_customer") == [("kept",)]
    assert billing.rows("SELECT task FROM celeriac_message") == [("billing.tasks.schedule_billing",)]

    billing.start_worker("-B", "-c", "2")
    receiver.wait_for("invoices", 1)
    eventually(lambda: not billing.count("celeriac_message WHERE task LIKE 'billing.%'"), WAIT_S)
    assert billing.rows(_INVOICES) == [("kept", datetime.now(zone).date() - timedelta(days=1), 1)]
    assert [request.body["customer"] for request in receiver.requests["invoices"]] == ["kept"]
    assert schedule_names(billing) == ["bill-kept"]


def test_a_customer_gets_a_schedule_although_the_site_dies_at_the_commit(billing):
    with billing.blocking("INSERT ON billing_customer", at_commit=True):
        site = billing.start("sign_up('acme', 'Asia/Tokyo')")
        billing.wait_until_blocked()
        site.kill()
        site.wait(WAIT_S)
    eventually(lambda: billing.count("billing_customer"), WAIT_S)

    # Whoever reads the schedules makes the dead process's change, so this needs no worker.
    assert schedule_names(billing) == ["bill-acme"]


@pytest.mark.parametrize(
    ("before", "after", "totals"),
    [("Asia/Tokyo", "America/New_York", [15, 37, 24]), ("America/New_York", "Asia/Tokyo", [4, 35, 24, 24])],
)
def test_a_new_time_zone_neither_repeats_nor_loses_a_charge(billing, before, after, totals):
    billing.run(f"""
        start = datetime(2050, 6, 1, tzinfo=timezone.utc)
        with Sandbox(app) as sandbox:
            sandbox.advance(start.timestamp() - sandbox.clock.wall())
            sign_up("acme", {before!r})
            for hour in range(100):
                charge("acme", start + timedelta(hours=hour))
            sandbox.advance("1 day")
            change_timezone("acme", {after!r})
            sandbox.advance("3 days")
    """)
    assert [cents for _, _, cents in billing.rows(_INVOICES)] == totals


def test_monthly_invoices_take_their_months_and_outlast_an_error_of_the_provider(billing, receiver):
    receiver.answers["invoices"] = [Response(None, 500)]
    tasks = billing.site.folder / "billing" / "tasks.py"
    tasks.write_text(tasks.read_text().replace('"30 2 * * *"', '"30 2 1 * *"'))
    billing.run("""
        start = datetime(2050, 6, 1, 12, tzinfo=timezone.utc)
        with Sandbox(app) as sandbox:
            sandbox.advance(start.timestamp() - sandbox.clock.wall())
            sign_up("acme", "Europe/Berlin")
            for day in range(70):
                charge("acme", start + timedelta(days=day))
            sandbox.advance("70 days")
    """)
    collected = [(request.body["day"], request.body["cents"]) for request in receiver.requests["invoices"]]
    assert collected == [("2050-06-30", 30), ("2050-06-30", 30), ("2050-07-31", 31)]


# Sync accounts


class Provider:
    """An API with `pages` for each account. A request in `busy` is refused once, and one in `silent` is held up."""

    def __init__(self):
        self.pages = defaultdict(lambda: 4)
        self.requests = []
        self.times = []
        self.busy = set()
        self.silent = set()

    async def answer(self, request):
        account, page = asked = request.path_params["account"], int(request.query_params["cursor"] or 1)
        self.requests.append(asked)
        self.times.append(time.time())
        while asked in self.silent:  # noqa: ASYNC110 - another thread changes it
            await asyncio.sleep(0.02)

        if asked in self.busy:
            self.busy.remove(asked)
            return Response(None, 429, {"Retry-After": "2"})
        next_cursor = str(page + 1) if page < self.pages[account] else None
        return JSONResponse({"records": [{"id": str(page), "name": "Ada"}], "next": next_cursor})

    def wait_for(self, account, page):
        eventually(lambda: (account, page) in self.requests, WAIT_S, f"page {page} of {account}")


@pytest.fixture
def provider(monkeypatch):
    provider = Provider()
    with serving(Starlette(routes=[Route("/{account}", provider.answer)])) as client:
        monkeypatch.setenv("PROVIDER_URL", str(client.base_url))
        yield provider
        provider.silent.clear()


@pytest.fixture
def accounts(tmp_path, postgres_url, provider):
    with Recipe("sync-accounts", tmp_path, postgres_url) as recipe:
        yield recipe


def test_an_account_stays_locked_through_retry_after_a_deploy_and_a_kill(accounts, provider):
    provider.pages["sales"] = 5
    provider.busy.add(("sales", 2))
    provider.silent.add(("sales", 4))
    results = accounts.program.backfill("acme", ["sales", "sales"])
    old_worker = accounts.start_worker("-c", "2", "-n", "old")
    provider.wait_for("sales", 2)
    assert old_worker.stop() == 0

    accounts.start_worker("-c", "2", "-n", "killed")
    provider.wait_for("sales", 4)
    accounts.site.kill_workers()
    provider.silent.clear()
    accounts.start_worker("-c", "2", "-n", "new")

    assert [result.get(WAIT_S) for result in results] == [5, 5]
    assert [page for _, page in provider.requests] == [1, 2, 2, 3, 4, 4, 5, 1, 2, 3, 4, 5]
    assert provider.times[2] - provider.times[1] > 1.9  # a token may be granted slightly ahead


def test_an_urgent_sync_gets_most_requests_beside_a_backfill_on_two_workers(accounts, provider):
    provider.pages["sales"] = 8
    for name in ("one", "two"):
        accounts.start_worker("-c", "2", "-n", name, is_awaited=False)
    accounts.program.backfill("acme", [f"old{number}" for number in range(30)])
    eventually(lambda: len(provider.requests) >= 5, WAIT_S, "the backfill to begin")

    assert accounts.program.sync_now("acme", "sales").get(WAIT_S) == 8

    during = provider.requests[provider.requests.index(("sales", 1)) : provider.requests.index(("sales", 8))]
    assert len(during) <= 3 * 7  # in turn with the backfill, it would be 31 * 7
