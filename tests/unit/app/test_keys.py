"""Every option that takes a key compares and stores it in the same way."""

import dataclasses
import enum
import subprocess
import sys
from functools import wraps

import msgspec
import pydantic
import pytest

from celeriac import Celeriac, Limit, Task, group, uuid
from celeriac._core.limits.keys import key_of
from celeriac._core.limits.lanes import lane_of
from celeriac._features.equal_calls.unique import call_key
from celeriac.exceptions import ImproperlyConfigured
from celeriac.testing import Sandbox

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


@pytest.mark.slow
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


WAYS = {
    "delay": lambda task, *args: task.delay(*args),
    "send_task": lambda task, *args: task.app.send_task(task.name, args),
    "group": lambda task, *args: group(task.s(*args), task.s(*args)).delay(),
    "chain": lambda task, *args: (task.s(*args) | task.si(*args)).delay(),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("options", OPTIONS)
def test_a_default_does_not_hide_the_shift_and_a_first_parameter_has_none(options, way):
    def notify(session, tenant, channel="mail"): ...
    def greet(tenant, channel="mail"): ...

    with Celeriac(uuid(), broker="memory://", set_as_current=False) as app:
        shifted, first = (app.task(**options)(wraps(body)(lambda *_, **__: None)) for body in (notify, greet))
        with pytest.raises(TypeError, match="pass the arguments by keyword"):
            WAYS[way](shifted, "acme", "sms")
        assert WAYS[way](first, "acme").id


LATER_STEPS = {
    "chain": lambda first, later: (first | later).delay(),
    "link": lambda first, later: first.apply_async(link=later),
    "chord": lambda first, later: (group(first, first) | later).delay(),
    "header": lambda first, later: (first | group(later, first) | first).delay(),
}


@pytest.mark.slow
@pytest.mark.parametrize("way", LATER_STEPS)
@pytest.mark.parametrize("options", OPTIONS)
def test_a_later_step_with_an_unclear_key_is_refused_by_its_sender_and_not_halfway(options, way):
    tenants = []

    def notify(result, tenant, channel="mail"):
        tenants.append(tenant)

    def with_channel(*args, **kwargs):
        return notify(*args, **{"channel": "sms", **kwargs})

    with Celeriac(uuid(), set_as_current=False) as app, Sandbox(app) as sandbox:
        first = app.task(name="first")(lambda: None).si()
        LATER_STEPS[way](first, app.signature("notify", ["acme"]))  # by a sender that cannot check it
        task = app.task(name="notify", **options)(wraps(notify)(with_channel))
        with pytest.raises(TypeError, match="pass the arguments by keyword"):
            LATER_STEPS[way](first, task.s("globex"))
        sandbox.advance(120)
    assert tenants == ["acme"]


@dataclasses.dataclass
class AsDataclass:
    tenant_id: str
    page: int


class AsStruct(msgspec.Struct, rename="camel"):
    tenant_id: str
    page: int


class AsModel(pydantic.BaseModel, populate_by_name=True):
    tenant_id: str = pydantic.Field(alias="tenant")
    page: int


def task_by_field(app, options, cls, key="request.tenant_id"):
    def handle(request: cls):
        pass

    return app.task(**{name: key if value == "tenant" else value for name, value in options.items()})(handle)


@pytest.mark.slow
@pytest.mark.parametrize("cls", [dict, AsDataclass, AsStruct, AsModel])
@pytest.mark.parametrize("options", OPTIONS)
def test_a_key_may_name_a_field(options, cls):
    with Celeriac(uuid(), broker="memory://", set_as_current=False) as app, Sandbox(app) as sandbox:
        task = task_by_field(app, options, cls)
        for page, tenant in enumerate(["acme", "globex", "acme"]):
            task.delay(cls(tenant_id=tenant, page=page))
        lanes = [sent.message.lane for sent in sandbox.sent]
        successes = [run for run in sandbox.advance(100) if run.state == "SUCCESS"]
        if task._celeriac.policy.compares_calls:
            assert len(successes) == 2
        else:
            assert len(successes) == 3
            assert lanes[0] == lanes[2] != lanes[1]
            assert lanes[0] == lane_of(task._celeriac.policy, (), {"request.tenant_id": "acme"})


@pytest.mark.parametrize("options", OPTIONS)
def test_a_missing_field_is_refused(options):
    with Celeriac(uuid(), broker="memory://", set_as_current=False) as app:
        with pytest.raises(ValueError, match="'tenat' is not a field of AsDataclass"):
            task_by_field(app, options, AsDataclass | None, "request.tenat")
        with pytest.raises(TypeError, match="has no 'tenant_id'"):
            task_by_field(app, options, dict).delay({"page": 1})


class WithSession(Task):
    def __call__(self, *args, **kwargs):
        return super().__call__("session", *args, **kwargs)


SHIFTS = {
    "class": (WithSession, lambda session, tenant, channel="mail": None),
    "variadic function": (Task, wraps(lambda session, tenant, *channels: None)(lambda *_, **__: None)),
    "consuming wrapper": (Task, wraps(lambda tenant, channel="mail": None)(lambda region, *_, **__: None)),
}


@pytest.mark.parametrize(("base", "body"), SHIFTS.values(), ids=SHIFTS)
@pytest.mark.parametrize("options", OPTIONS)
def test_each_kind_of_shift_is_refused(options, base, body):
    with Celeriac(uuid(), broker="memory://", set_as_current=False) as app:
        task = app.task(base=base, **options)(body)
        with pytest.raises(TypeError, match="pass the arguments by keyword"):
            task.delay("first", "second")


def test_an_enum_before_its_parameter_reveals_a_shift():
    plans = enum.Enum("Plan", "FREE PRO")

    def change(session, plan: plans, note=""): ...

    with Celeriac(uuid(), broker="memory://", set_as_current=False) as app:
        task = app.task(wraps(change)(lambda *_: None))
        assert task.delay("session", plans.PRO).id
        with pytest.raises(TypeError, match="pass the arguments by keyword"):
            task.delay(plans.PRO, "note")
