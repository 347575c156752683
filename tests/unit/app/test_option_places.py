"""An option works wherever a task can declare it. One that can have no effect there is refused or reported."""

from __future__ import annotations

import warnings

import pydantic
import pytest

from celeriac import Celeriac, Limit, Task
from celeriac._core.limits.lanes import LANE_HEADER, SUBLANE_HEADER
from celeriac._core.model.calls.options import OPTIONS, TASK_OPTIONS
from celeriac._core.model.runs.context import get_worker_run
from celeriac.app.review import review_app
from celeriac.cli.commands.doctor.option_checks import check_attributes
from celeriac.testing import Sandbox
from support.ways import WAYS, add_helper_tasks, step

PLACES = ("decorator", "register_task", "base_class", "task_class", "annotation", "assignment")

VALUES = {
    "acks_late": False,
    "acks_on_failure": False,
    "acks_on_failure_or_timeout": False,
    "acks_on_timeout": False,
    "atomic": True,
    "autoretry_for": (KeyError,),
    "compression": "zlib",
    "debounce": 5,
    "debounce_by": "tenant",
    "debounce_max": 7,
    "delivery_mode": 1,
    "dont_autoretry_for": (KeyError,),
    "durable": True,
    "exchange": "celery",
    "expires": 5,
    "fair_by": "tenant",
    "ignore_result": True,
    "keep_failures": False,
    "limit_by": "tenant",
    "limits": [Limit("provider", rate="1/s")],
    "max_concurrency": 2,
    "memory_limit": "100MB",
    "ordered_by": "tenant",
    "pool": "threads",
    "priority": 3,
    "queue": "other",
    "rate_limit": "1/s",
    "rate_scope": "global",
    "reject_on_worker_lost": False,
    "routing_key": "celery",
    "send_events": False,
    "serializer": "pickle",
    "soft_time_limit": 5,
    "start_within": "30s",
    "stats_by": "tenant",
    "store_errors_even_if_ignored": True,
    "then_by": "upload",
    "time_limit": 5,
    "track_started": True,
    "trail": False,
    "typing": False,
    "unique_by": "tenant",
    "unique_for": 60,
    "unique_until": "finished",
}
"""The options from which the engine derives something ahead of a call, with a value other than the default."""

NOT_DERIVED = {
    "read from the task when used": """backend default_retry_delay max_retries resultrepr_maxsize retry_backoff
        retry_backoff_max retry_jitter retry_kwargs send_error_emails store_eager_result throws""",
    "tested below": "pydantic pydantic_context pydantic_dump_kwargs pydantic_strict",
    "keywords": "abstract app base bind filter lazy name preload schedule shared",
    "without an effect on a task": "immediate mandatory",
}


def body(self, tenant=None, upload=None):
    pass


def declare(place, options, function=body):
    def at(where):
        return options if place == where else {}

    annotations = {"job": options} if place == "annotation" else None
    app = Celeriac("places", broker="memory://", set_as_current=False, task_annotations=annotations)
    if place in {"task_class", "register_task"}:
        cls = type("Job", (Task,), {"name": "job", "run": function, **at("task_class")})
        return app.register_task(cls, **at("register_task"))
    task = app.task(name="job", bind=True, base=type("Base", (Task,), at("base_class")), **at("decorator"))(function)
    for name, value in at("assignment").items():
        setattr(task, name, value)
    return task


def derived_from(task):
    internals = task._celeriac
    resolved = internals.resolved()
    policy = (
        repr(resolved.policy).partition("read_secret")[0],
        resolved.policy.stats_by,
        getattr(resolved.policy.lane, "then_by", ()),
    )
    errors = internals.retried_errors, internals._dont_autoretry_for
    return policy, errors, resolved.send.options, resolved.trail, internals.checks_arguments


def test_every_task_option_has_a_row():
    assert {*VALUES, *" ".join(NOT_DERIVED.values()).split()} == TASK_OPTIONS


@pytest.mark.slow
@pytest.mark.parametrize("name", VALUES)
def test_an_option_has_the_same_effect_in_every_place(name):
    needed = OPTIONS[name].needs
    others = {needed: VALUES[needed]} if needed else {}
    effects = {place: derived_from(declare(place, {name: VALUES[name], **others})) for place in PLACES}
    assert effects["decorator"] != derived_from(declare("decorator", others))
    assert effects == dict.fromkeys(PLACES, effects["decorator"])


CALLS = {
    **{name: call for name, call in WAYS.items() if name != "stranger"},  # which does not know the options
    "by name": lambda task, value: task.app.send_task(task.name, [value]),
    "callback": lambda task, value: step(task, "echo", value).apply_async(link=task.s()),
    "error callback": lambda task, value: step(task, "first", []).on_error(task.si(value)).delay(),
    "map": lambda task, value: task.map([value]).delay(),
    "starmap": lambda task, value: task.starmap([(value,)]).delay(),
    "chunks": lambda task, value: task.chunks([(value,)], 1).delay(),
    "schedule": lambda task, value: task.app.schedules.trigger(task.app.schedules.add("job", task.s(value), 9000).name),
}


@pytest.mark.slow
@pytest.mark.filterwarnings(
    "ignore:job. map, starmap and chunks call the task as a function"
)  # an option of the worker
@pytest.mark.parametrize("name", sorted(VALUES.keys() - {"atomic"}))  # tests/integration/features/atomic has a database
def test_every_way_of_calling_gives_the_message_that_delay_gives(name):
    """The worker applies the other options to whatever has a message of its own."""
    requests = {}

    def record(self, tenant, upload=None):
        # An item of a map is called as a function, and the message is then that of the map.
        fields = get_worker_run().context.fields
        lane = fields.headers.get(LANE_HEADER, "").rpartition(":")[0]  # without the digest of the value
        route = fields.queue, fields.priority, lane, fields.properties.get("delivery_mode")
        times = fields.time_limit_s, fields.soft_time_limit_s, fields.expires is None
        requests[tenant] = route, times, fields.content_type, fields.compression, fields.headers.get(SUBLANE_HEADER)

    task = declare("decorator", {key: VALUES[key] for key in (name, OPTIONS[name].needs) if key}, record)
    task.app.conf.accept_content = ["json", "pickle"]
    add_helper_tasks(task.app)
    is_call_refused = task._celeriac.policy.compares_calls
    calls = {way: call for way, call in CALLS.items() if not (is_call_refused and way == "durable call")}

    with Sandbox(task.app) as sandbox:
        task.delay("delay")
        for way, call in calls.items():
            call(task, way)
        sandbox.advance(60)
    assert requests == dict.fromkeys(["delay", *calls], requests["delay"])


class User(pydantic.BaseModel):
    age: int
    source: str = ""

    @pydantic.model_validator(mode="after")
    def note_source(self, info):
        self.source = info.context["source"]
        return self


def echo(self, user: User) -> User:
    return user


@pytest.mark.parametrize("place", PLACES)
def test_the_options_of_pydantic_apply_in_every_place(place):
    options = {"pydantic_context": {"source": "own"}, "pydantic_dump_kwargs": {"exclude": {"age"}}}
    task = declare(place, {"pydantic": True, "pydantic_strict": True, **options}, echo)
    assert task.apply([{"age": 7}]).get() == {"source": "own"}
    assert task.apply([{"age": "7"}]).failed()


def reports_of(place, options, function=body):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            task = declare(place, options, function)
            task._celeriac.resolved()
        except (TypeError, ValueError) as error:
            return [str(error)]
        reports = [*check_attributes(task.app.tasks), *review_app(task.app, task.app.tasks)]
    return [*map(str, reports), *(str(warning.message) for warning in caught)]


@pytest.mark.slow
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(
    "options",
    [
        {"countdown": 60},
        {"retry_policy": {"max_retries": 1}},
        {"retry_backoff": True},
        {"retry_kwargs": {"max_retries": 9}},
        {"unique_by": "tenant"},
        {"debounce_max": 5},
        {"pydantic_strict": True},
        {"time_limt": 5},
        {"pool": "thread"},
    ],
    ids=str,
)
def test_an_option_without_effect_is_named(place, options):
    (name,) = options
    assert name in str(reports_of(place, options))


@pytest.mark.parametrize("place", PLACES)
def test_a_schedule_applies_or_is_named(place):
    is_scheduled = "job" in declare(place, {"schedule": 60}).app._celeriac.load_schedule()
    assert is_scheduled == (place in {"decorator", "register_task"})
    assert is_scheduled != bool(reports_of(place, {"schedule": 60}))


@pytest.mark.parametrize("place", ["base_class", "task_class", "assignment"])
def test_an_attribute_that_is_no_option_gets_only_a_note(place):
    task = declare(place, {"timeout": 5, "colour": "red"}, lambda self: self.timeout)
    assert [finding.level for finding in check_attributes(task.app.tasks)] == ["note"]
    assert list(review_app(task.app, task.app.tasks)) == []


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("other", [{"autoretry_for": (OSError,)}, {"durable": True}], ids=str)
def test_a_backoff_that_is_used_is_not_named(place, other):
    assert "retry_backoff" not in str(reports_of(place, {"retry_backoff": 5, **other}))
