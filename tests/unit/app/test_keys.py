"""Every option that takes a key compares and stores it in the same way."""

import subprocess
import sys
from functools import wraps

import pytest

from celeriac import Celeriac, Limit, uuid
from celeriac.client.unique import call_key
from celeriac.core.keys import key_of
from celeriac.core.lanes import lane_of
from celeriac.exceptions import ImproperlyConfigured

fernet = pytest.importorskip("cryptography.fernet")
OLD = fernet.Fernet.generate_key()
NEW = fernet.Fernet.generate_key()
OPTIONS = [
    {"fair_by": "tenant"},
    {"ordered_by": "tenant"},
    {"limit_by": "tenant", "max_concurrency": 1},
    {"unique_by": "tenant", "unique_for": 60},
    {"debounce_by": "tenant", "debounce": 60},
]


def export(tenant):
    return tenant


def stored_name(options, value, **settings):
    with Celeriac(uuid(), set_as_current=False, **settings) as app:
        task = app.task(name="export", **options)(export)
        rule = task._celeriac.policy.unique or task._celeriac.policy.debounce
        return (
            call_key("unique_for", rule.by, task, (value,), {})
            if rule
            else lane_of(task._celeriac.policy, (value,), {})
        )


@pytest.mark.parametrize("options", OPTIONS)
def test_a_number_and_its_text_are_one_key(options):
    assert stored_name(options, 7) == stored_name(options, "7") != stored_name(options, 8)


def test_a_key_has_a_text_and_objects_are_compared_by_their_fields():
    assert [key_of(value, b"").text for value in (7.0, "acme", ("acme", 7))] == ["7", "acme", '["acme","7"]']
    assert key_of({"a": 1, "b": 2}, b"") == key_of({"b": 2, "a": 1}, b"") != key_of({"a": 1}, b"")


@pytest.mark.parametrize("options", [*OPTIONS, {"unique_for": 60}])
def test_digests_are_keyed_and_outlast_a_rotation(options, tmp_path):
    broker = f"sqlite:///{tmp_path}/queue.db"
    before = stored_name(options, 7, broker=broker, encryption_keys=[OLD])
    assert before not in {stored_name(options, 7), stored_name(options, 7, broker="memory://", encryption_keys=[NEW])}
    for keys in ([OLD, NEW], [NEW, OLD], [NEW]):
        assert stored_name(options, 7, broker=broker, encryption_keys=keys) == before


def test_a_rotation_during_which_only_a_worker_starts_keeps_the_digests(tmp_path):
    broker = f"sqlite:///{tmp_path}/queue.db"
    before = stored_name(OPTIONS[0], 7, broker=broker, encryption_keys=[OLD])
    program = f"""
import celeriac, celeriac.signals, os, signal
app = celeriac.Celeriac(broker={broker!r}, encryption_keys={[NEW, OLD]!r})
celeriac.signals.worker_ready.connect(lambda **_: os.kill(os.getpid(), signal.SIGTERM), weak=False)
app.worker_main(["worker", "-P", "solo"])
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
    assert stored_name(OPTIONS[0], 7, broker=broker, encryption_keys=[NEW]) == before


@pytest.mark.parametrize("options", OPTIONS)
def test_a_digest_key_replaces_the_stored_secret(options):
    keyed = stored_name(options, 7, encryption_digest_key="s" * 32)
    assert keyed not in {stored_name(options, 7), stored_name(options, 7, encryption_digest_key="t" * 32)}
    assert stored_name(options, 7, encryption_keys=[NEW], encryption_digest_key="s" * 32) == keyed
    with pytest.raises(ImproperlyConfigured, match="encryption_digest_key"):
        stored_name(options, 7, encryption_digest_key="short")


@pytest.mark.parametrize("options", OPTIONS)
def test_a_call_that_is_not_sent_needs_no_store_for_the_secret(options, tmp_path):
    settings = {"broker": f"sqlite:///{tmp_path}/queue.db", "encryption_keys": [OLD], "task_always_eager": True}
    with Celeriac(uuid(), set_as_current=False, **settings) as app:

        @app.task(bind=True, **options)
        def export(self, tenant):
            if not self.request.retries:
                raise self.retry(countdown=0)
            return tenant

        assert export.apply(("acme",)).get() == "acme"
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("options", [*OPTIONS, {"limits": Limit("exports", rate="1/s", by="tenant")}])
def test_a_key_is_not_taken_from_a_position_that_a_decorator_may_shift(options):
    def report(session, tenant, text):
        return session, tenant, text

    with_session = wraps(report)(lambda *args, **kwargs: report("session", *args, **kwargs))
    with Celeriac(uuid(), broker="memory://", set_as_current=False) as app:
        task = app.task(name="report", typing=False, **options)(with_session)
        with pytest.raises(TypeError, match="pass the arguments by keyword"):
            task.delay("acme", "monthly")
        assert task.delay(tenant="acme", text="monthly").id != task.delay(tenant="globex", text="monthly").id
