"""Atomic tasks on real workers, with a fault at each point of a run."""

from __future__ import annotations

import signal
from contextlib import closing

import pytest
import sqlalchemy as sa

from celeriac import Celeriac, chord, xstarmap
from celeriac._core.model.message import Receipt, Record
from celeriac._core.model.runs.atomic import AtomicCall
from celeriac.adapters.sql import atomic
from celeriac.exceptions import BrokerUnavailable, TaskRevokedError
from integration.features.atomic.bank import Bank, signal_all
from support.databases import variants
from support.reruns import never_rerun
from support.servers.sql import sql
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import Worker, lines
from support.workflow_states import rows_of

pytestmark = pytest.mark.slow

pytest.importorskip("django", reason="django:// needs Django")

KINDS = ["django-postgres", *variants("mariadb", "django-mariadb", "mysql", "pgbouncer")]
ONLY_POSTGRESQL = {"conflict", "defer conflict", "defer violation", "swallow"}


@pytest.fixture(scope="module", params=KINDS)
def shared(request, tmp_path_factory):
    with closing(Bank(request, request.param, tmp_path_factory.mktemp("bank"), task_crash_limit=2)) as made:
        made.start("-c", "2").ready()
        yield made


@pytest.fixture
def bank(shared):
    shared.take_effects()
    return shared


@pytest.fixture
def make_bank(request, tmp_path):
    banks = []
    yield lambda kind, **settings: banks.append(Bank(request, kind, tmp_path, **settings)) or banks[-1]
    for each in banks:
        each.close()


def applies(bank, during):
    if during in ONLY_POSTGRESQL:
        return bank.is_postgresql
    if during == "deadlock":
        return not bank.is_postgresql
    return not during.startswith("session" if bank.is_django else "bad callback")


@pytest.mark.never_rerun
def test_a_transfer_commits_once_whatever_happens_to_its_run(bank):
    repeated = ("kill", "cut", "cut and go on", "lose commit", "conflict", "defer conflict", "deadlock")
    repeated += ("autoretry", "retry", "retry quietly", "requeue")
    once = ("", "lose reply", "savepoint", "session", "call", "bad callback")
    for during in filter(lambda each: applies(bank, each), repeated + once):
        result = bank.transfer(during=during).delay()
        outcome = (result.get(WAIT_S), bank.take_effects(), bank.runs(result), len(result.children))
        assert outcome == (5, 1, 1 + (during in repeated), 1), during


@pytest.mark.never_rerun
def test_each_item_of_a_map_commits_once(bank):
    result = xstarmap(bank.transfer(during="kill"), [(), ()]).delay()
    assert (result.get(WAIT_S), bank.take_effects()) == ([5, 5], 2)


@pytest.fixture
def paid_purchase(bank):
    """A function that starts a durable task, which makes a transfer and owes the transfer back while it waits."""

    def start(**faults):
        result = bank.app.send_task("purchase", kwargs=faults)
        eventually(lambda: result.id in rows_of(bank.app, awaits="delivery"), WAIT_S)
        return result

    yield start

    # The spent timers of these tasks would keep the shared bank from becoming idle.
    bank.query(f"DELETE FROM {bank.message_table} WHERE task = 'purchase'")
    bank.wait_until_idle()
    bank.query("UPDATE accounts SET balance = 0")
    bank.query("DELETE FROM ledger")


def balances(bank):
    return [balance for (balance,) in bank.query("SELECT balance FROM accounts ORDER BY id")]


@pytest.mark.never_rerun
def test_an_atomic_undo_commits_once_whatever_happens_to_its_run(bank, paid_purchase):
    for during in ("kill", "lose reply"):
        result = paid_purchase(during=during)
        assert balances(bank) == [-5, 5]

        result.revoke()
        assert isinstance(result.get(WAIT_S, propagate=False), TaskRevokedError)
        assert balances(bank) == [0, 0], during


REVOKES = """
import sys, django
django.setup()
from django.db import transaction
from atomic_jobs import app

for task_id, is_rolled_back in zip(sys.argv[1:], (True, False)):
    with transaction.atomic():
        app.AsyncResult(task_id).revoke()
        transaction.set_rollback(is_rolled_back)
"""


@pytest.mark.never_rerun
@pytest.mark.parametrize("shared", KINDS[:1], indirect=True)
def test_a_revocation_runs_the_undo_only_if_its_transaction_commits(bank, paid_purchase):
    kept, cancelled = paid_purchase(), paid_purchase()

    bank.python("-c", REVOKES, kept.id, cancelled.id)
    assert isinstance(cancelled.get(WAIT_S, propagate=False), TaskRevokedError)
    assert balances(bank) == [-5, 5]

    assert kept.notify("delivery", "delivered")
    assert (kept.get(WAIT_S), balances(bank)) == ("delivered", [-5, 5])


@pytest.mark.never_rerun
def test_a_run_that_fails_leaves_nothing_and_commits_once_when_it_is_retried(bank):
    errors = {
        "raise": "ValueError",
        "reject": "Reject",
        "defer violation": "IntegrityError",
        "unencodable": "EncodeError",
        "replace": "ImproperlyConfigured",
        "commit": "TransactionManagementError" if bank.is_django else "TransactionBroken",
        **dict.fromkeys(("rollback", "close", "swallow", "session closed", "session left"), "TransactionBroken"),
    }
    for during in filter(lambda each: applies(bank, each), errors):
        result = bank.transfer(during=during).delay()
        error = result.get(WAIT_S, propagate=False)
        assert errors[during] in repr(error), during  # a client does not rebuild SQLAlchemy's errors
        assert (bank.take_effects(), bank.runs(result)) == (0, 1), during
    assert bank.app._celeriac.producer.broker().admin.revive([result.id]) == 1
    assert (bank.take_effects(), bank.app.AsyncResult(result.id).get(WAIT_S)) == (1, 5)
    ignored = bank.transfer(during="ignore").delay()
    assert (bank.take_effects(), bank.runs(ignored), ignored.state) == (0, 1, "PENDING")


def send_and_count(bank, task, how, *, fails):
    """Return the outcome of a task as text, and the number of its sends that have run."""
    outcome = bank.app.send_task(task, (how, fails)).get(WAIT_S, propagate=False)
    bank.wait_until_idle()
    ((booked,),) = bank.query("SELECT count(*) FROM ledger")
    bank.query("DELETE FROM ledger")
    return type(outcome).__name__, booked


@pytest.mark.parametrize("how", ["delay", "group"])
def test_a_send_from_a_thread_with_the_context_joins_the_transaction(bank, how):
    assert send_and_count(bank, "send_from_thread", how, fails=False) == ("NoneType", 1)
    assert send_and_count(bank, "send_from_thread", how, fails=True) == ("ValueError", 0)


@pytest.mark.parametrize("how", ["delay", "group"])
def test_a_send_from_a_thread_after_the_body_is_refused_unless_it_has_committed(bank, how):
    assert send_and_count(bank, "send_late", how, fails=False) == ("NoneType", 1)
    assert send_and_count(bank, "send_late", how, fails=True) == ("BrokerRejected", 0)


def test_a_unique_call_from_a_thread_follows_the_transaction(bank):
    assert send_and_count(bank, "send_from_thread", "unique", fails=True) == ("ValueError", 0)
    assert send_and_count(bank, "send_from_thread", "unique", fails=False) == ("NoneType", 1)


@pytest.mark.never_rerun
def test_a_send_from_a_thread_without_the_context_survives_the_rollback(bank):
    assert send_and_count(bank, "send_from_thread", "without context", fails=True) == ("ValueError", 1)


@pytest.mark.never_rerun
def test_a_kill_after_the_commit_loses_neither_the_result_nor_the_next_step(bank):
    killed, echo = bank.transfer(after="kill"), bank.app.signature("echo")
    result = (killed | echo).delay()
    assert (result.get(WAIT_S), bank.take_effects(), bank.runs(result.parent)) == (5, 1, 1)
    assert len(result.parent.children) == 2
    result = chord([bank.transfer(after="kill"), bank.transfer()], bank.app.signature("echo")).delay()
    assert (result.get(WAIT_S), bank.take_effects()) == ([5, 5], 2)
    echoes = lines(bank.folder / "echoes")
    result = (bank.transfer(during="end chain", after="kill") | bank.app.signature("echo")).delay()
    assert (result.parent.get(WAIT_S), bank.take_effects(), lines(bank.folder / "echoes")) == (5, 1, echoes)


@pytest.mark.parametrize("ending", ["crash limit", "time limit", "terminate"])
def test_a_task_that_is_ended_fails_before_its_commit_and_succeeds_after_it(bank, ending):
    def end(point, mark):
        faults = {point: "kill", "times": 2} if ending == "crash limit" else {point: "pause"}
        result = bank.transfer(**faults).apply_async(time_limit=2 * SCALE if ending == "time limit" else None)
        if ending == "terminate":
            eventually(lambda: lines(bank.folder / f"{result.id}.{mark}"), WAIT_S)
            result.revoke(terminate=True, signal="SIGKILL")
        return result.id, bank.take_effects(), bank.app.AsyncResult(result.id).state

    if ending != "crash limit":
        assert end("during", "runs")[1:] == (0, "REVOKED" if ending == "terminate" else "FAILURE")
    task_id, *outcome = end("after", "ends")
    assert outcome == [1, "SUCCESS"]
    assert not sql(bank.url, "SELECT 1 FROM celeriac_message WHERE task_id = :id", id=task_id)


@pytest.mark.never_rerun
def test_messages_with_one_id_commit_once_while_its_record_is_kept(bank):
    send = bank.transfer(during="pause").set(task_id="payment-1").apply_async
    result, _ = send(), send()
    eventually(lambda: "same task id is being run" in bank.workers[0].output(), WAIT_S)
    (bank.folder / "payment-1.go").touch()
    assert (result.get(WAIT_S), bank.take_effects()) == (5, 1)
    sql(bank.url, "UPDATE celeriac_completion SET expires_at = 0")
    broker = bank.app._celeriac.producer.broker()
    broker.admin.pause("celery", True)
    send()
    broker.database.write(atomic.delete_expired)
    assert sql(bank.url, "SELECT task_id FROM celeriac_completion") == [("payment-1",)]
    broker.admin.pause("celery", False)
    assert (bank.take_effects(), bank.runs(result)) == (0, 1)
    broker.database.write(atomic.delete_expired)
    assert not sql(bank.url, "SELECT 1 FROM celeriac_completion")


@pytest.mark.proof_variants("django")
@pytest.mark.parametrize("kind", KINDS)
def test_a_successor_takes_over_from_a_frozen_worker_that_holds_row_locks(make_bank, kind):
    bank = make_bank(kind, worker_lease_s=2)
    frozen = bank.start("-c", "2").ready()
    committed = bank.transfer(after="pause").delay()
    eventually(lambda: lines(bank.folder / f"{committed.id}.ends"), WAIT_S)
    open_ = bank.transfer(during="pause").delay()
    eventually(lambda: bank.runs(open_), WAIT_S)
    pids = frozen.tree()
    signal_all(pids, signal.SIGSTOP)
    blocked = bank.transfer().set(priority="high").delay()  # takes the successor's only slot, and waits for the rows
    bank.start("-c", "1")
    assert [each.get(WAIT_S) for each in (committed, open_, blocked)] == [5, 5, 5]
    for result in (committed, open_):
        (bank.folder / f"{result.id}.go").touch()
    # The children first, so that the body ends before its node can interrupt it.
    signal_all(frozen.children, signal.SIGCONT)
    eventually(lambda: f"[{open_.id}] rejected" in frozen.output(), WAIT_S)
    signal_all(pids, signal.SIGCONT)
    assert frozen.stop() == 0
    with never_rerun():
        assert (bank.take_effects(), bank.runs(committed), bank.runs(open_)) == (3, 1, 2)


def test_a_run_whose_message_was_taken_away_does_not_commit(bank):
    result = bank.transfer(during="pause").delay()
    eventually(lambda: bank.runs(result), WAIT_S)
    node = bank.workers[0].node
    signal_all([node], signal.SIGSTOP)  # it would interrupt the body
    try:
        sql(bank.url, "DELETE FROM celeriac_message WHERE task_id = :id", id=result.id)
        (bank.folder / f"{result.id}.go").touch()
        eventually(lambda: "no longer claimed" in bank.workers[0].output(), WAIT_S)
    finally:
        signal_all([node], signal.SIGCONT)
    with never_rerun():
        assert bank.take_effects() == 0


def test_a_delivery_ends_the_session_of_an_earlier_one(bank):
    result = bank.transfer(during="pause").delay()
    eventually(lambda: bank.runs(result), WAIT_S)
    broker = bank.app._celeriac.producer.broker()
    ((key, attempt),) = sql(bank.url, "SELECT id, attempt FROM celeriac_message WHERE task_id = :id", id=result.id)
    stale, current = broker.transactions.task_transaction(), broker.transactions.task_transaction()
    with pytest.raises(BrokerUnavailable, match="no longer claimed"):
        stale.begin(AtomicCall("transfer", result.id, Receipt(key, attempt - 1)))
    assert current.begin(AtomicCall("transfer", result.id, Receipt(key, attempt))) is None
    current.rollback()
    (bank.folder / f"{result.id}.go").touch()
    with never_rerun():
        assert (result.get(WAIT_S), bank.take_effects(), bank.runs(result)) == (5, 1, 2)


def claimed_call(bank):
    """Return the call of a message that the test has claimed, in a queue without a worker."""
    result = bank.transfer().apply_async(queue="unserved")
    (delivery,) = bank.app._celeriac.producer.broker().take(["unserved"], 1, WAIT_S)
    return AtomicCall("transfer", result.id, delivery.receipt)


@pytest.mark.parametrize("kind", variants("mariadb", "mysql", "pgbouncer"))
def test_a_session_that_has_gone_on_to_other_work_is_not_ended(make_bank, kind):
    bank = make_bank(kind)
    broker, first, second = bank.app._celeriac.producer.broker(), claimed_call(bank), claimed_call(bank)
    db, transaction = broker.database, broker.transactions.task_transaction()
    transaction.begin(first)
    outdated = db.read(atomic.sessions_running, db, [first.receipt.key])
    transaction.rollback()
    transaction = broker.transactions.task_transaction()
    transaction.begin(second)
    current = db.read(atomic.sessions_running, db, [second.receipt.key])
    atomic.end_sessions(db, dict(zip(outdated, current.values(), strict=True)))
    assert transaction.connection.scalar(sa.text("SELECT 1")) == 1
    atomic.end_sessions(db, current)
    eventually(lambda: not db.read(atomic.sessions_running, db, [second.receipt.key]), WAIT_S)
    transaction.rollback()


def test_an_ordinary_user_ends_its_session_also_after_it_has_assumed_a_role(make_bank):
    bank = make_bank("postgres")
    call, owner = claimed_call(bank), f"owner_{sa.make_url(bank.url).database}"
    sql(bank.url, f"CREATE ROLE {owner} IN ROLE pg_read_all_data, pg_write_all_data")
    sql(bank.url, f"CREATE ROLE login_{owner} LOGIN IN ROLE {owner}")
    url = f"{bank.url.replace('//test@', f'//login_{owner}@')}?options=-crole%3D{owner}"
    with closing(Celeriac(broker=url, set_as_current=False)) as app:
        earlier, later = (app._celeriac.producer.broker().transactions.task_transaction() for _ in range(2))
        earlier.begin(call)
        assert later.begin(call) is None
        later.rollback()
        earlier.rollback()


def test_a_run_on_postgresql_needs_no_second_connection_and_locks_no_table_of_the_broker(make_bank):
    bank = make_bank("postgres")
    bank.open_send.rollback()  # it has a lock on the table of messages
    broker, call, others = bank.app._celeriac.producer.broker(), claimed_call(bank), []
    transaction = broker.transactions.task_transaction()
    transaction.begin(call)
    transaction.rollback()
    sa.event.listen(broker.database.check_open(), "before_cursor_execute", lambda *each: others.append(each[2]))
    transaction = broker.transactions.task_transaction()
    transaction.begin(call)
    sql(bank.url, "DO $$ BEGIN LOCK celeriac_message, celeriac_completion NOWAIT; END $$")
    transaction.record(Record(call.task_id, "SUCCESS", b"1", content_type="application/json"))
    transaction.commit()
    assert (broker.transactions.task_transaction().begin(call).payload, others) == (b"1", [])


@pytest.mark.proof
def test_nothing_is_sent_after_a_pooled_connection_of_django_was_closed(make_bank):
    pytest.importorskip("psycopg_pool", reason="Django's pool needs psycopg-pool")
    bank = make_bank("django-postgres")
    bank.python("-c", CLOSES_POOLED)
    assert not sql(bank.url, "SELECT 1 FROM celeriac_message")


CLOSES_POOLED = """
import atomic_jobs, django
atomic_jobs.DATABASES["default"].update(CONN_MAX_AGE=0, OPTIONS={"pool": True})
django.setup()
assert atomic_jobs.transfer.apply((0, 1, 5), {"during": "close"}).failed()
"""


@pytest.mark.never_rerun
def test_a_repeated_run_keeps_its_turn_in_an_ordered_lane(bank):
    sent = [bank.transfer(during=during).apply_async(order_key="a") for during in ("cut", "lose reply", "")]
    assert ([each.get(WAIT_S) for each in sent], bank.take_effects()) == ([5] * 3, 3)
    assert sent[0].date_done < sent[1].date_done < sent[2].date_done


@pytest.mark.never_rerun
def test_results_in_another_store_and_encrypted_ones_survive_a_kill_after_the_commit(make_bank, redis_url):
    fernet = pytest.importorskip("cryptography.fernet", reason="encryption needs cryptography")
    secret = {
        "task_serializer": "encrypted",
        "accept_content": ["json", "encrypted"],
        "encryption_keys": [fernet.Fernet.generate_key().decode()],
    }
    bank = make_bank("postgres", result_backend=redis_url, **secret)
    bank.start("-c", "2")
    header = [bank.app.signature("transfer", (0, 1, 123456789), {"after": "kill"}) for _ in range(2)]
    assert chord(header, bank.app.signature("echo")).delay().get(WAIT_S) == [123456789] * 2
    assert sql(bank.url, "SELECT balance FROM accounts WHERE id = 1") == [(2 * 123456789,)]
    records = sql(bank.url, "SELECT data FROM celeriac_completion")
    assert len(records) >= 2
    assert not any(b"123456789" in bytes(data) for (data,) in records)


@pytest.mark.proof
@pytest.mark.parametrize("kind", ["postgres", "django-postgres"])
@pytest.mark.parametrize("pool", ["threads", "solo", "gevent"])
def test_each_pool_runs_atomic_tasks(make_bank, kind, pool):
    if pool == "gevent":
        pytest.importorskip("gevent", reason="the pool needs gevent")
    bank = make_bank(kind)
    bank.start("-P", pool, *(() if pool == "solo" else ("-c", "20"))).ready()
    results = [bank.transfer(during=during).delay() for during in ("", "cut", "lose reply", "retry") * 10]
    assert ([each.get(WAIT_S) for each in results], bank.take_effects()) == ([5] * 40, 40)
    for limit in ("soft_time_limit", "time_limit"):
        bank.transfer(during="pause").apply_async(**{limit: 1})
        assert bank.take_effects() == 0
    result = bank.transfer(after="kill").delay()
    assert (result.get(WAIT_S), bank.take_effects(), bank.runs(result)) == (5, 1, 1)


WITHOUT_WORKER = """
import os, pytest
if "SITE_DATABASE" in os.environ:
    import django
    django.setup()
from atomic_jobs import app, spoil, transfer
from celeriac.testing import Sandbox

with pytest.raises(ValueError):
    spoil()
assert transfer.apply((0, 1, 5), {"during": "raise"}).failed()
assert transfer.apply((0, 1, 5), {"during": "rollback"}).failed()
assert transfer.apply((0, 1, 5), {"during": "retry"}).get() == 5
with Sandbox(app) as sandbox:
    sandbox.crash_at("after_body", transfer)
    assert transfer.delay(0, 1, 5).get() == 5
    assert transfer.delay(0, 1, 5, during="retry").get() == 5
    sandbox.drain()
app.conf.task_always_eager = True
assert transfer.delay(0, 1, 5, during="call").get() == 5
"""


def test_plain_calls_eager_runs_and_the_sandbox_have_a_transaction(bank):
    bank.python("-c", WITHOUT_WORKER)
    with never_rerun():
        assert bank.take_effects() == 4


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    ("caller", "args"),
    [("book_in_place", ["call"]), ("book_in_place", ["apply"]), ("book_in_step", []), ("book_in_batch", ["in place"])],
)
def test_a_body_that_may_start_again_cannot_call_it_as_a_function(bank, caller, args):
    with pytest.raises(RuntimeError, match=f"task book is atomic, but task {caller} runs it"):
        bank.app.send_task(caller, args).get(WAIT_S)
    assert bank.take_effects() == 0


def test_a_hook_can_call_it_as_a_function(bank):
    bank.app.send_task("call_in_hook").get(WAIT_S)
    assert len(lines(bank.folder / "hooks")) == 1


def test_a_worker_on_another_broker_refuses_to_start(make_bank, tmp_path):
    make_bank("postgres")
    worker = Worker(tmp_path, app="atomic_jobs", environment={"BANK_URL": f"sqlite:///{tmp_path}/queue.db"})
    assert worker.process.wait(WAIT_S) != 0
    assert "option atomic of task transfer needs the broker in the PostgreSQL or MySQL database" in worker.output()


async def coroutine():
    pass


@pytest.mark.parametrize(
    ("options", "function", "text"),
    [
        ({"atomic": 1}, lambda: None, "neither True nor False"),
        ({"atomic": True, "acks_late": False}, lambda: None, "acks_late=False"),
        ({"atomic": True, "durable": True}, lambda: None, "durable=True cannot go with atomic"),
        ({"atomic": True}, coroutine, "async def"),
    ],
)
def test_options_that_cannot_hold_are_refused(options, function, text):
    app = Celeriac(set_as_current=False)
    with pytest.raises((TypeError, ValueError), match=text):
        app.task(name="refused", lazy=False, shared=False, **options)(function)._celeriac.policy  # noqa: B018 - binds it
