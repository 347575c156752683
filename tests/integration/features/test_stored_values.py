"""Someone who can write to the stores, but has no key, changes and moves every value that an app has left there.

Two customers, Ann and Bob, have unfinished work of every kind. After the forgery the work goes on, and neither may get
another's account. The same forgeries are made in an app without keys, to show that they would work.
"""

from __future__ import annotations

import json
import re
from base64 import b64decode, b64encode
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from datetime import datetime, timedelta, timezone

import msgspec
import pytest

pytest.importorskip("cryptography", reason="signing and encryption need cryptography")

from cryptography.fernet import Fernet
from msgspec.structs import replace

from celeriac import Celeriac, chord, durable, emit, group
from celeriac._core.model.stores.state_keys import KEY_FAMILIES, SEALED_FAMILIES
from celeriac._core.wire.records import RecordHead, decode_record, encode_success
from celeriac._core.wire.result_formats import ResultFormats
from celeriac._core.wire.serialization.registry import SERIALIZERS, enable_insecure_serializers, unregister
from celeriac.exceptions import CeleriacError, DecodeError, ImproperlyConfigured, JournalLost
from celeriac.operations import FailureFilter
from celeriac.testing import Sandbox
from support.signers import make_signer
from support.workflow_states import rows_of

pytestmark = pytest.mark.slow

KEY = Fernet.generate_key()
WAIT_S = 60

ROUNDS = [
    ("durable:", "result", "chord_part", "beat:"),
    ("page:", "equal-run:", "stream:"),
    ("durable-of:", "durable-call:", "unique:", "stream-page:"),
]
"""The families that are forged together. The refusal of one does not keep another of its round from being read."""
DECIDE_A_VALUE = {family for families in ROUNDS for family in families}
"""Without keys, a forgery in one of these gives a customer another's account."""
VERDICTS = {
    "sealed, and forged here": DECIDE_A_VALUE | {*SEALED_FAMILIES, "atomic:"},
    "sealed by the code of beat: and chord_part": {"beat-shared:", "chord:"},
    "sealed, and forged in the tests of its feature": {"django-task:", "pending-change:"},
    "messages, or data whose digest is in a message or a result": {"amqp:", "broker:", "celeriac-blob-"},
    "encrypted, and valid under any key of the family": {"digest-secret:"},
    "can drop, delay or repeat a call": {
        *("beat-started:", "id-seed", "identity:", "limit:", "migrate:", "operations:", "paused-tasks", "scope:"),
        "bundle-page:",
        "debounce-call:",
        "pending-changes:",
        "replacement-active:",
        *("retry-grant:", "unique-call:", "unique-due:", "unique-expiry:", "unique-purge:", "unique-skipped:"),
    },
    "only shown": {"console:", "history:", "members:", "stats:", "waits:", "warnings:", "warnings-probe", "workers:"},
}
"""The last two are what the security guide lists as still possible."""
TABLES = {"kv": ("key", "value"), "result": ("id", "payload"), "chord_part": ("task_id", "entry")}


class Bank:
    """An app in a sandbox. `seen` has each account that a task or a caller has got, with the way and the customer."""

    def __init__(self, stack, settings):
        self.app = app = Celeriac("bank", set_as_current=False, **settings)
        if "security_key" in settings:
            app.setup_security()
        self.seen = set()
        self.rows = {}
        """The values that each customer's work has left, by family and key."""
        self._define_tasks()
        self.sandbox = stack.enter_context(Sandbox(app))

    def _define_tasks(self):
        def task(**options):
            return lambda function: self.app.task(name=function.__name__, shared=False, **options)(function)

        @task()
        def find(customer):
            return f"account-of-{customer}"

        @task()
        def pay(accounts, customer, way):
            self.note(way, customer, accounts)

        @task(unique_for=3600)
        def find_once(customer):
            return find(customer)

        @task()
        def report(customer):
            emit(find(customer))

        @task(durable=True)
        def payout(customer):
            accounts = [durable.step("find", find.run, customer) for _ in range(9)]  # enough for a page
            accounts += durable.call("both", group(find.s(customer), find.s(customer).set(countdown=WAIT_S)))
            accounts.append(durable.wait_for("approval", str))
            durable.call("pay", pay.s(accounts, customer, "durable"))

        @task(durable=True)
        def refund(customer):
            accounts = [durable.step("find", find.run, customer) for _ in range(9)]
            durable.sleep("rest", WAIT_S)
            durable.call("pay", pay.s(accounts, customer, "further"))

    def note(self, way, customer, accounts):
        self.seen.update((way, customer, owner) for owner in re.findall(r"account-of-(\w+)", str(accounts)))

    def begin(self, customer):
        before = self.read_rows()
        tasks = self.app.tasks
        find = tasks["find"].s(customer)
        tasks["find"].apply_async([customer], task_id=f"!find-{customer}")
        tasks["report"].apply_async([customer], task_id=f"report-{customer}")
        tasks["find_once"].delay(customer)
        chord([find.clone(), find.clone().set(countdown=WAIT_S)], tasks["pay"].s(customer, "chord")).delay()
        tasks["payout"].apply_async([customer], task_id=customer).notify("approval", find())
        self.sandbox.drain()
        tasks["refund"].apply_async([customer], task_id=customer)
        self.sandbox.drain()
        self.app.schedules.add(f"for-{customer}", "pay", WAIT_S, args=[find(), customer, "periodic"])
        self.rows[customer] = {row: value for row, value in sorted(self.read_rows().items()) if row not in before}

    def finish(self):
        tasks = self.app.tasks
        for customer in self.rows:
            (tasks["find_once"].s(customer) | tasks["pay"].s(customer, "shared")).delay()
        self.sandbox.advance(WAIT_S + 1)
        for customer in self.rows:
            with suppress(CeleriacError):
                self.note("result", customer, self.app.AsyncResult(f"!find-{customer}").get())
            with suppress(CeleriacError):
                self.note("unique", customer, tasks["find_once"].delay(customer).get())
            with suppress(CeleriacError):
                self.note("stream", customer, [*self.app.AsyncResult(f"report-{customer}").stream()])

    def sql(self, statement, *values):
        database = self.app._celeriac.state_store.backend("a test")._store.main
        return database.write(lambda conn: conn.execute(statement, values).fetchall())

    def read_rows(self):
        return {
            (family_of(key) if table == "kv" else table, key): value
            for table, columns in TABLES.items()
            for key, value in self.sql(f"select {', '.join(columns)} from {table}")
            if value is not None
        }

    def write_row(self, family, key, value):
        table = family if family in TABLES else "kv"
        key_column, value_column = TABLES[table]
        self.sql(f"update {table} set {value_column}=? where {key_column}=?", value, key)

    def rows_of(self, customer, family):
        rows = {key: value for (each, key), value in self.rows[customer].items() if each == family}
        return {key: value for key, value in rows.items() if family != "beat:" or ":entries:" in key}

    def wrong(self):
        return {(way, customer, owner) for way, customer, owner in self.seen if customer != owner}


def family_of(key):
    (family,) = filter(key.startswith, KEY_FAMILIES)
    return family


def decrypted(token):
    """Return the data of a token, which a forger could guess."""
    return Fernet(KEY).decrypt(token).partition(b"]")[2]


def in_the_clear(value):
    """Return a value as an app without keys would have stored it."""
    if value.startswith(b"\xc1signed "):
        return value.partition(b"\n")[2]
    if value.startswith(b"\xc1encrypted "):
        return decrypted(value.partition(b" ")[2])
    token = rb'"celeriac-encrypted:[^"]*:([\w=-]+)"'
    return re.sub(token, lambda found: json.dumps(json.loads(decrypted(found[1]))["result"]).encode(), value)


def with_other_account(value):
    with suppress(ValueError):  # a signed result
        return b64encode(b64decode(value, validate=True).replace(b"account-of-bob", b"account-of-eve"))
    return value.replace(b"account-of-bob", b"account-of-eve")


def change(bank, family, forge=with_other_account):
    for key, value in bank.rows_of("bob", family).items():
        if family == "beat:":
            rows = msgspec.msgpack.decode(value)
            forged = msgspec.msgpack.encode({name: [forge(fields), *rest] for name, (fields, *rest) in rows.items()})
        else:
            forged = forge(value)
        bank.write_row(family, key, forged)


def change_in_the_clear(bank, family):
    change(bank, family, lambda value: with_other_account(in_the_clear(value)))


def move(bank, family):
    for key, value in zip(bank.rows_of("bob", family), bank.rows_of("ann", family).values(), strict=False):
        bank.write_row(family, key, value.replace(b"for-ann", b"for-bob"))


@pytest.fixture(scope="module")
def signers(tmp_path_factory):
    folder = tmp_path_factory.mktemp("signers")
    return {name: make_signer(folder, name) for name in ("first", "second")}


@pytest.fixture
def open_bank(signers):
    encryption = {"task_serializer": "encrypted", "accept_content": ["encrypted"], "encryption_keys": [KEY]}
    settings = {
        "plain": {},
        "signed": signers["first"].settings(result_serializer="auth", security_signed_headers=True),
        "signed messages": signers["first"].settings(),
        "encrypted": encryption | {"result_serializer": "encrypted", "result_require_encryption": True},
        "encrypted calls": encryption,
    }

    @contextmanager
    def opened(kind, customers=("ann", "bob")):
        with ExitStack() as stack:
            bank = Bank(stack, settings[kind])
            for customer in customers:
                bank.begin(customer)
            yield bank

    yield opened
    if "auth" in SERIALIZERS:
        unregister("auth")
    enable_insecure_serializers()


WAYS = {"result", "unique", "stream", "shared", "chord", "durable", "further", "periodic"}


def test_every_family_of_keys_has_a_verdict():
    judged = sorted(family for families in VERDICTS.values() for family in families if family not in TABLES)
    assert judged == sorted(KEY_FAMILIES), "seal a new family, or list what a forger gains by it in security.md"


@pytest.mark.parametrize("kind", ["signed", "signed messages", "encrypted", "encrypted calls"])
def test_untouched_work_goes_on_and_an_encrypted_app_stores_no_account(open_bank, kind):
    with open_bank(kind, ["ann"]) as bank:
        revealing = {family for (family, _), value in bank.read_rows().items() if b"account-of" in value}
        assert bool(revealing) == kind.startswith("signed"), revealing
        bank.finish()
        assert bank.seen == {(way, "ann", "ann") for way in WAYS}


@pytest.mark.parametrize("family", sorted(DECIDE_A_VALUE))
def test_without_keys_the_forgery_works(open_bank, family):
    with open_bank("plain") as bank:
        (move if family in {"unique:", "stream:"} else change)(bank, family)
        bank.finish()
        assert bank.wrong()


@pytest.mark.parametrize("families", [*ROUNDS, ()], ids=lambda families: " ".join(families) or "all others")
@pytest.mark.parametrize(
    ("kind", "forge"),
    [
        ("signed", change),
        ("signed", change_in_the_clear),
        ("signed", move),
        ("encrypted", change_in_the_clear),
        ("encrypted", move),
    ],
)
def test_a_forged_value_is_never_used_and_harms_no_other_work(open_bank, kind, forge, families):
    with open_bank(kind) as bank:
        others = {each for each, _ in bank.rows["bob"]} - DECIDE_A_VALUE
        for each in families or others:
            assert bank.rows_of("bob", each)
            forge(bank, each)
        bank.finish()
        assert not bank.wrong()
        assert bank.seen >= {(way, "ann", "ann") for way in WAYS}


@pytest.mark.parametrize("kind", ["signed messages", "encrypted calls"])
def test_journals_and_streams_are_bound_to_their_place_without_the_strict_settings(open_bank, kind):
    with open_bank(kind) as bank:
        for family in ("page:", "durable-call:", "stream-page:"):
            move(bank, family)
        bank.finish()
        assert not bank.wrong()
        assert isinstance(bank.app.AsyncResult("bob").result, JournalLost)
        events = bank.app.AsyncResult("report-bob").stream()
        assert {(event.kind, event.value) for event in events} == {("gap", "unreadable")}


@pytest.mark.parametrize("kind", ["signed messages", "encrypted"])
def test_a_value_that_the_state_store_refuses_counts_as_absent(open_bank, kind):
    with open_bank(kind, []) as bank:
        store = bank.app._celeriac.state_store.open("a test")
        for family in SEALED_FAMILIES:
            keys = own, moved, forged = [family + name for name in ("own", "moved", "forged")]
            store.set(own, b"first", None)
            store.unscoped().set(moved, *store.unscoped().get_many([own]), None)
            store.unscoped().set(forged, b"first", None)
            assert store.get_many(keys) == [b"first", None, None]
            assert [store.compare_and_set(key, b"first", b"second", None) for key in keys] == [True, False, False]
            assert [store.add_if_absent(key, b"third", None) for key in keys] == [False, True, True]
            assert store.get_many(keys) == [b"second", b"third", b"third"]


@contextmanager
def without_keys(app):
    plain = {"task_serializer": "json", "result_serializer": "json", "accept_content": ["json"]}
    plain |= {"encryption_keys": None, "result_require_encryption": False}
    own = {name: app.conf[name] for name in plain}
    app.conf.update(plain)
    yield
    app.conf.update(own)


@pytest.mark.parametrize("kind", ["signed", "encrypted"])
def test_the_worker_of_a_called_task_seals_its_outcome_without_a_message(open_bank, kind):
    with open_bank(kind, ["ann"]) as bank:
        bank.finish()
        bank.sandbox.assert_not_sent("celery.notify")


@pytest.mark.parametrize(("kind", "advice"), [("signed", "setup_security"), ("encrypted", "encryption_keys")])
def test_a_program_without_a_key_is_told_so_and_spoils_nothing(open_bank, kind, advice):
    with open_bank(kind, ["ann"]) as bank:
        with without_keys(bank.app):
            with pytest.raises(ImproperlyConfigured, match=advice):
                bank.app.AsyncResult("ann").notify("approval", "account-of-eve")
            assert len(rows_of(bank.app, awaits="both")) == (kind == "signed")
        assert len(rows_of(bank.app, awaits="both")) == 1
        bank.finish()
        assert bank.seen == {(way, "ann", "ann") for way in WAYS}


def test_a_program_without_a_key_does_not_announce_the_undos_of_a_failed_task(open_bank):
    with open_bank("signed", []) as bank:
        release = bank.app.task(name="release", shared=False)(lambda: None)

        @bank.app.task(durable=True, shared=False)
        def order():
            with durable.undo("reserve", release.s()):
                raise KeyError

        order.apply_async(task_id="order")
        bank.sandbox.drain()
        with without_keys(bank.app):
            report = bank.app.operations.workflows.cancelling("order").run()
        assert (report.count, report.warnings) == (0, {})
        assert "no key" in report.skipped["order"]


@pytest.mark.parametrize("kind", ["signed messages", "encrypted"])
def test_a_program_without_a_key_can_retry_and_revoke_a_durable_task_but_not_approve_it_early(open_bank, kind):
    done = []
    with open_bank(kind, []) as bank:

        @bank.app.task(shared=False)
        def release():
            done.append("undone")

        @bank.app.task(durable=True, shared=False)
        def order():
            if not done:
                done.append("failed")
                raise KeyError
            with durable.undo("reserve", release.s()):
                done.append(durable.wait_for("approval", str))

        with without_keys(bank.app):
            bank.app.AsyncResult("order").notify("approval", "forged")
        order.apply_async(task_id="order")
        bank.sandbox.drain()
        for act in (bank.app.operations.failures.retry, bank.app.operations.tasks.revoke):
            with without_keys(bank.app):
                act("order")
            bank.sandbox.advance(WAIT_S)
        assert (done, bank.app.AsyncResult("order").state) == (["failed", "undone"], "REVOKED")


@pytest.mark.parametrize("has_keys", [True, False])
@pytest.mark.parametrize("kind", ["signed", "encrypted"])
def test_retrying_all_failures_repeats_no_spent_attempt_with_or_without_keys(open_bank, kind, has_keys):
    attempts = []
    with open_bank(kind, []) as bank:

        @bank.app.task(shared=False)
        def charge():
            attempts.append("charge")
            if len(attempts) <= 2:
                raise KeyError

        @bank.app.task(durable=True, shared=False, autoretry_for=(KeyError,), max_retries=1, default_retry_delay=1)
        def order():
            durable.call("charge", charge.s())

        order.apply_async(task_id="order")
        bank.sandbox.advance(WAIT_S)
        with nullcontext() if has_keys else without_keys(bank.app):
            report = bank.app.operations.failures.retry(FailureFilter())
        bank.sandbox.advance(WAIT_S)

        assert report.count == 1
        assert (len(attempts), bank.app.AsyncResult("order").state) == (3, "SUCCESS")


@pytest.mark.parametrize("family", ["durable:", "page:", "durable-call:"])
def test_a_durable_task_goes_on_after_a_retry_once_its_values_are_accepted_again(open_bank, family):
    with open_bank("signed") as bank:
        bank.sandbox.advance(WAIT_S - 1)
        change(bank, family)
        bank.sandbox.advance(2)
        assert ("durable", "bob", "bob") not in bank.seen
        change(bank, family, lambda value: value)
        assert bank.app.operations.failures.retry(FailureFilter()).count
        bank.sandbox.drain()
        assert ("durable", "bob", "bob") in bank.seen


def test_a_durable_task_outlives_the_certificate_that_signed_its_first_steps(open_bank, signers):
    with open_bank("signed messages", []) as bank:

        @bank.app.task(durable=True, shared=False)
        def subscription():
            total = sum(durable.step("bill", int, month) for month in range(20))
            durable.sleep("renewal", WAIT_S)
            durable.sleep("renewal", WAIT_S)
            return total

        result = subscription.delay()
        bank.sandbox.drain()
        signers["second"].trusts(signers["first"])
        bank.app.conf.update(signers["second"].settings())
        bank.app.setup_security()
        bank.sandbox.advance(WAIT_S)
        trusted = SERIALIZERS["auth"]._trusted
        (name,) = [name for name in trusted if name.startswith("first")]
        trusted[name] = replace(trusted[name], ends_at=datetime.now(timezone.utc) - timedelta(days=1))
        bank.sandbox.advance(WAIT_S)
        assert result.get() == 190


def test_periodic_tasks_are_sealed_again_with_a_new_key_and_a_lost_key_ends_no_pause(open_bank):
    with open_bank("encrypted", ["ann"]) as bank:
        conf, schedules = bank.app.conf, bank.app.schedules
        conf.beat_schedule = {"coded": {"task": "find", "schedule": 1, "args": ["ann"]}}
        schedules.pause("coded")
        new_key = Fernet.generate_key()
        conf.encryption_keys = [new_key, KEY]
        assert schedules.sign(lambda _name, fields, _refusal: "account-of-ann" in fields) == ["for-ann"]
        conf.encryption_keys = [new_key]
        assert schedules.get("for-ann").entry.args[0] == "account-of-ann"
        assert "no key in encryption_keys" in schedules.get("coded").error
        assert not schedules.get("coded").entry.enabled


def test_a_database_keeps_a_signed_result_whole_once_no_celery_process_remains(open_bank):
    from celeriac.adapters.sql.rows import columns_of, record_of

    def stored_row():
        record = encode_success(RecordHead("ann", serializer=SERIALIZERS["auth"]), "account-of-ann", 0.0)
        return columns_of(record) | {"date_done": None}

    def read(task_id, row):
        formats = ResultFormats("auth", frozenset({"auth"}))
        return decode_record(record_of(task_id, "SUCCESS", row, formats), {"auth"}).result

    with open_bank("signed messages", []):
        split_row = stored_row()
        assert SERIALIZERS["auth"].loads(split_row["result"]) == read("ann", split_row) == "account-of-ann"
    with open_bank("signed", []):
        assert read("ann", stored_row()) == "account-of-ann"
        for row in (stored_row(), split_row):
            with pytest.raises(DecodeError):
                read("bob", row)


@pytest.mark.parametrize("kind", ["signed messages", "encrypted"])
def test_an_atomic_task_does_not_continue_from_a_forged_completion_record(open_bank, kind, postgres_url):
    with open_bank(kind, []) as bank:
        bank.app.conf.broker_url = postgres_url
        book = bank.app.task(name="book", atomic=True, shared=False)(lambda customer: f"account-of-{customer}")

        def send(customer):
            (book.s(customer).set(task_id=customer) | bank.app.tasks["pay"].s(customer, "atomic")).delay()
            bank.sandbox.drain()

        send("ann")
        store = bank.app._celeriac.state_store.open("a test")
        store.set("atomic:book:bob", *store.get_many(["atomic:book:ann"]), None)
        send("bob")
        assert bank.seen == {("atomic", "ann", "ann")}
        assert isinstance(bank.app.AsyncResult("bob").result, DecodeError)
