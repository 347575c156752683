from __future__ import annotations

import asyncio
import contextvars
import inspect
import pickle
import sys
import types
from enum import Enum, IntEnum
from unittest import mock
from unittest.mock import patch
from uuid import UUID

import pytest

import celeriac
from celeriac import Celeriac, Task, current_app, current_task, shared_task
from celeriac.exceptions import CeleriacWarning, DuplicateTaskNameWarning, UnknownOption


def test_a_function_becomes_a_task_that_is_still_callable(app):
    @app.task
    def add(x, y):
        """Adds."""
        return x + y

    assert add(2, 3) == 5
    assert add.run(2, 3) == add.__wrapped__(2, 3) == 5
    assert (add.__name__, add.__doc__) == ("add", "Adds.")
    assert add.name == f"{__name__}.add"
    assert isinstance(add, Task)
    assert app.tasks[add.name] is add


def test_a_name_is_given_or_module_and_function_with_main_for_the_script(app):
    @app.task(name="given")
    def one(): ...

    def two(): ...

    two.__module__ = "__main__"
    assert one.name == "given"
    assert app.task(two).name == "front.two"


def test_a_bound_task_receives_itself_as_the_first_argument(app):
    @app.task(bind=True)
    def me(self, x):
        return self.name, x

    assert me(3) == (me.name, 3)
    with pytest.raises(TypeError, match="'x'"):
        me.delay()


def test_the_decorator_takes_keywords_only(app):
    with pytest.raises(TypeError, match="keyword arguments only"):
        app.task("name")


def test_a_mistyped_task_option_is_refused_and_an_unknown_one_is_an_attribute(app):
    with pytest.raises(UnknownOption, match="did you mean 'max_retries'"):
        app.task(max_retires=3)

    @app.task(my_extra=7)
    def extra(): ...

    assert extra.my_extra == 7


def test_a_wrong_task_option_is_refused_where_the_task_is_made(app):
    with pytest.raises(ValueError, match=r"task front\.bad: priority=256"):
        app.task(name="front.bad", priority=256)(lambda: None)


def test_a_task_option_without_effect_warns(app):
    with pytest.warns(CeleriacWarning, match="Strategy has no effect .the worker's engine"):
        app.task(name="batched", Strategy="proj.batches:Strategy")(lambda: None)
    with pytest.warns(CeleriacWarning, match="one result_backend for all"):
        task = app.task(name="apart", backend="redis://elsewhere")(lambda: None)
    assert task.backend is app.backend


@pytest.mark.parametrize("backend", [object(), property(lambda _: 1 / 0)])
def test_a_backend_that_the_class_of_a_task_declares_warns(app, backend):
    base = type("Base", (Task,), {"backend": backend})
    with pytest.warns(CeleriacWarning, match="task derived: option 'backend' has no effect"):
        app.task(name="derived", base=base)(lambda: None)
    with pytest.warns(CeleriacWarning, match="task registered: option 'backend' has no effect"):
        app.register_task(type("Registered", (base,), {"name": "registered", "run": lambda _: None}))


def test_an_assigned_backend_warns_and_is_seen_only_by_code_that_reads_the_attribute(app):
    task = app.task(name="apart", bind=True)(lambda self: self.backend)
    other = object()
    with pytest.warns(CeleriacWarning, match="task apart: .*one result_backend for all"):
        task.backend = other
    assert task() is other
    task.update_state("some-id", "HALF")
    assert app.AsyncResult("some-id").state == "HALF"
    task.backend = None
    assert task.backend is app.backend


@pytest.mark.filterwarnings("error")
def test_a_patch_of_the_backend_of_a_task_warns_and_is_undone(app):
    task = app.task(name="apart")(lambda: None)
    with pytest.warns(CeleriacWarning, match="one result_backend"), patch.object(task, "backend") as fake:
        assert task.backend is fake
    assert task.backend is app.backend
    task.backend = app.backend  # as monkeypatch undoes it
    assert "backend" not in vars(task)


def test_a_task_may_assign_a_backend_before_it_is_registered(app):
    class Apart(Task):
        def __init__(self):
            self.backend = "mine"

        def run(self):
            return self.backend

    with pytest.warns(CeleriacWarning, match="task Apart: .*one result_backend"):
        assert app.register_task(Apart)() == "mine"


def test_the_first_of_two_tasks_of_one_name_stays(app):
    first = app.task(name="twice")(lambda: 1)
    with pytest.warns(DuplicateTaskNameWarning, match="task named twice is already registered"):
        second = app.task(name="twice")(lambda: 2)
    assert second is first
    assert second() == 1
    for _ in range(2):  # as a module that is imported under two names

        @app.task(name="again")
        def again(): ...


@pytest.mark.parametrize("options", [{"time_limit": 9}, {"schedule": 60}])
def test_other_options_for_a_function_that_is_already_a_task_are_reported(app, options):
    def sync(): ...

    first = app.task(time_limit=3)(sync)
    assert app.task(time_limit=3)(sync) is app.task(sync) is first
    with pytest.warns(DuplicateTaskNameWarning, match=f"second declaration, with {next(iter(options))}, is ignored"):
        assert app.task(**options)(sync) is first


def test_decorator_options_win_over_the_base_class_and_that_over_settings(app):
    class Base(Task):
        ignore_result = True
        max_retries = 9

    app.conf.task_ignore_result = False
    app.conf.task_serializer = "pickle"

    @app.task(base=Base, max_retries=1)
    def derived(): ...

    assert (derived.ignore_result, derived.max_retries, derived.serializer) == (True, 1, "pickle")
    assert derived._celeriac.policy.ignore_result is True
    assert derived.acks_late is None


def test_one_instance_per_name_keeps_its_attributes(app):
    class Counting(Task):
        def __init__(self) -> None:
            self.count = 0

    @app.task(base=Counting, bind=True, name="c.one")
    def one(self):
        self.count += 1
        return self.count

    @app.task(base=Counting, bind=True, name="c.two")
    def two(self):
        return self.count

    assert (one(), one(), two()) == (1, 2, 0)


def test_a_class_based_task_is_registered_and_runs(app, drain):
    class Adder(Task):
        name = "class.adder"

        def run(self, x, y):
            return x + y

    adder = app.register_task(Adder())
    result = adder.delay(1, 2)
    drain(app)
    assert result.get(timeout=1) == 3
    with pytest.raises(TypeError, match="missing"):
        adder.delay(1)

    class Unnamed(Task):
        def run(self):
            return None

    assert app.register_task(Unnamed).name == f"{__name__}.Unnamed"


def test_a_task_class_without_run_says_so(app):
    class Empty(Task):
        name = "empty"

    with pytest.raises(NotImplementedError, match="empty defines no run"):
        app.register_task(Empty())()


def test_the_apps_task_class_is_the_base_of_all_its_tasks():
    class Base(Task):
        marker = "base"

    sys.modules["front_base"] = types.SimpleNamespace(Base=Base)  # type: ignore[assignment]
    for cls in (Base, "front_base:Base"):
        app = Celeriac("based", broker="memory://based", task_cls=cls, set_as_current=False)
        assert app.task(name="m")(lambda: None).marker == "base"
    del sys.modules["front_base"]


def test_a_custom_call_is_used_by_the_worker_and_may_call_super(app, drain):
    class Loud(Task):
        def __call__(self, *args, **kwargs):
            return "loud", super().__call__(*args, **kwargs)

    @app.task(base=Loud, bind=True)
    def speak(self, x):
        return [x, self.request.id, self.request.called_directly]

    result = speak.delay(1)
    drain(app)
    assert result.get(timeout=1) == ["loud", [1, result.id, False]]
    assert speak(2) == ("loud", [2, None, True])


def test_hooks_are_called_in_order(app, drain):
    called = []

    class Hooked(Task):
        def before_start(self, task_id, args, kwargs):
            called.append(("before", args))

        def on_success(self, retval, task_id, args, kwargs):
            called.append(("success", retval))

        def on_failure(self, exc, task_id, args, kwargs, einfo):
            called.append(("failure", repr(exc)))

        def after_return(self, status, retval, task_id, args, kwargs, einfo):
            called.append(("after", status))

    @app.task(base=Hooked)
    def work(x):
        return {1: 1}[x]

    work.delay(1)
    work.delay(0)
    drain(app)
    assert called == [
        ("before", [1]),
        ("success", 1),
        ("after", "SUCCESS"),
        ("before", [0]),
        ("failure", "KeyError(0)"),
        ("after", "FAILURE"),
    ]


def test_each_run_has_its_own_request_and_current_task_is_the_innermost(app, drain):
    seen = []

    @app.task(bind=True)
    def inner(self):
        seen.append((self.request.called_directly, current_task.name))

    @app.task(bind=True)
    def outer(self, x):
        seen.append((self.request.id, self.request.retries, list(self.request.args), self.request.tenant))
        inner()
        seen.append((current_task.name, app.current_worker_task.name))

    result = outer.apply_async((5,), headers={"tenant": "t"})
    drain(app)
    assert seen == [(result.id, 0, [5], "t"), (True, inner.name), (outer.name, outer.name)]
    assert not current_task
    assert app.current_task is None


def test_a_task_sent_by_a_task_has_its_parent_and_root_ids(app, drain, peek):
    from celeriac._core.wire.protocol2 import decode_request

    @app.task
    def leaf(): ...

    @app.task
    def root():
        leaf.apply_async(queue="leaves")

    result = root.delay()
    drain(app)
    fields = decode_request(peek(app, "leaves")[0])
    assert (fields.root_id, fields.parent_id) == (result.id, result.id)
    assert [child.id for child in result.children] == [fields.id]


def test_a_property_of_a_task_class_that_fails_says_at_what(app):
    class Connected(Task):
        @property
        def connection(self):
            return self.no_such_thing

    @app.task(base=Connected)
    def one(): ...

    with pytest.raises(AttributeError, match="no_such_thing"):
        _ = one.connection


def test_sending_an_unregistered_task_explains_how_to_register_it():
    class Mailing(Task):
        def run(self): ...

    with pytest.raises(
        AttributeError, match=r"it is not bound to an app; use the task that app.register_task\(Mailing\(\)\)"
    ):
        Mailing().delay()


def test_a_shared_task_has_the_docstring_of_its_function_and_can_be_pickled():
    @shared_task(name="shared.told")
    def one():
        """Said of one."""

    app = Celeriac("telling", broker="memory://telling")
    assert inspect.getdoc(one) == "Said of one."
    assert pickle.loads(pickle.dumps(one)) is app.tasks["shared.told"]


def test_a_test_can_patch_a_shared_task_and_take_it_back():
    @shared_task(name="shared.patched")
    def one():
        return 1

    with patch.object(one, "delay") as delay:
        assert one.delay is delay
    assert one.delay is not delay
    assert one.apply().get() == 1


def test_shared_tasks_belong_to_every_app():
    before = Celeriac("before", broker="memory://b", set_as_current=False)

    @shared_task(name="shared.one")
    def one(x):
        return x

    after = Celeriac("after", broker="memory://a")
    assert before.tasks["shared.one"](1) == after.tasks["shared.one"](1) == one(1) == 1
    assert one.app is after
    assert isinstance(one, Task)
    with before:
        before.set_current()
        assert one.app is before


def test_the_current_app_is_the_last_one_made_and_one_is_made_when_asked():
    app = Celeriac("last", broker="memory://last")
    assert current_app == app
    assert current_app.main == "last"
    hidden = Celeriac("hidden", broker="memory://hidden", set_as_current=False)
    assert current_app != hidden
    app.close()
    celeriac._state.unset_current(celeriac._state.get_current_app())
    assert current_app.main == "default"


def test_tasks_pickle_by_name():
    app = Celeriac("pickled", broker="memory://pickled")
    task = app.task(name="pickled.one")(lambda: 1)
    assert pickle.loads(pickle.dumps(task)) is task


def test_without_autofinalize_tasks_are_used_after_finalize():
    app = Celeriac("late", autofinalize=False, set_as_current=False)
    with pytest.raises(RuntimeError, match="finalize"):
        _ = app.tasks
    app.finalize()
    assert "late.none" not in app.tasks


def test_modules_of_tasks_are_imported_when_tasks_are_loaded(tmp_path, monkeypatch):
    (tmp_path / "front_pkg").mkdir()
    (tmp_path / "front_pkg" / "__init__.py").write_text("")
    (tmp_path / "front_pkg" / "tasks.py").write_text(
        "from celeriac import shared_task\n@shared_task\ndef found(): return 1\n"
    )
    (tmp_path / "front_bare.py").write_text("")
    (tmp_path / "front_broken.py").write_text("import front_missing_dependency\n")
    monkeypatch.syspath_prepend(str(tmp_path))
    app = Celeriac("loading", broker="memory://loading", include=["front_bare"])
    app.autodiscover_tasks(lambda: ["front_pkg", "front_bare"])
    assert "front_pkg.tasks" not in sys.modules
    assert "front_pkg.tasks.found" in app._celeriac.load_tasks()
    app.conf.imports = ["front_broken"]
    with pytest.raises(ModuleNotFoundError, match="front_missing_dependency"):
        app._celeriac.load_tasks()


def test_modules_of_tasks_are_found_by_the_configuration_of_a_django_app(tmp_path, monkeypatch):
    (tmp_path / "front_polls").mkdir()
    (tmp_path / "front_polls" / "__init__.py").write_text("")
    (tmp_path / "front_polls" / "apps.py").write_text("class PollsConfig:\n    name = 'front_polls'\n")
    (tmp_path / "front_polls" / "tasks.py").write_text("")
    monkeypatch.syspath_prepend(str(tmp_path))
    app = Celeriac("site", broker="memory://site")
    app.autodiscover_tasks(lambda: ["front_polls.apps.PollsConfig"])
    app._celeriac.load_tasks()
    assert "front_polls.tasks" in sys.modules
    app.autodiscover_tasks(["front_polls.apps.NoConfig"])
    with pytest.raises(ModuleNotFoundError, match="NoConfig"):
        app._celeriac.load_tasks()


def test_a_request_can_be_simulated(app):
    @app.task(bind=True)
    def me(self):
        return self.request.id

    me.push_request(id="simulated", called_directly=False)
    try:
        assert me.request.id == "simulated"
        assert me.run() == "simulated"
    finally:
        me.pop_request()
    assert me.request.id is None


def test_acks_options_become_the_policy(app):
    @app.task(acks_late=False, acks_on_failure_or_timeout=False, time_limit=5, reject_on_worker_lost=False)
    def risky(): ...

    policy = risky._celeriac.policy
    assert (policy.acks_late, policy.acks_on_failure, policy.acks_on_timeout) == (False, False, False)
    assert (policy.time_limit_s, policy.reject_on_worker_lost) == (5, False)

    @app.task(acks_on_failure_or_timeout=False, acks_on_failure=True)
    def mixed(): ...

    assert (mixed._celeriac.policy.acks_on_failure, mixed._celeriac.policy.acks_on_timeout) == (True, False)


def test_exception_options_are_one_class_or_several_and_nothing_else(app):
    @app.task(autoretry_for=KeyError, throws=[ValueError])
    def several(): ...

    assert several.throws == (ValueError,)
    with pytest.raises(TypeError, match="autoretry_for='KeyError' is not an exception class"):
        app.task(name="wrong", autoretry_for="KeyError")(lambda: None)


def test_an_attribute_that_a_task_lacks_is_named(app):
    task = app.task(name="plain")(lambda: None)
    with pytest.raises(AttributeError, match="no attribute 'nothing'"):
        _ = task.nothing


def test_a_rabbitmq_only_priority_is_refused_at_the_call_from_any_source(app, peek):
    own, plain = app.task(lambda: None, name="own", priority=11), app.task(lambda: None, name="plain")
    for send in (own.delay, (plain.si() | plain.si().set(priority=11)).delay):
        with pytest.raises(ValueError, match="priority=11 is outside the range 0 to 9"):
            send()
    app.conf.task_default_priority = 10
    with pytest.raises(ValueError, match="priority=10 is outside the range 0 to 9"):
        plain.delay()
    assert peek(app) == []


def test_a_patched_task_body_runs_until_the_patch_is_undone(app):
    task = app.task(lambda: "charged", name="charge")
    with mock.patch.object(task, "run", return_value="pretended"):
        assert task.apply().get() == "pretended"
    assert task.apply().get() == "charged"


def test_a_patched_task_option_is_restored_when_the_patch_is_undone(app, peek):
    task = app.task(lambda: None, name="t", queue="usual")
    with mock.patch.object(task, "queue", "patched"):
        task.delay()
    task.delay()
    assert (len(peek(app, "patched")), len(peek(app, "usual"))) == (1, 1)


def test_a_uuid_is_accepted_as_a_task_id(app, drain):
    given = UUID(int=7)
    assert app.task(lambda: 1, name="t").apply_async(task_id=given).id == str(given)
    drain(app)
    assert app.AsyncResult(id=given).get(timeout=1) == 1
    other = app.send_task("t", task_id=UUID(int=8))
    app.control.revoke(UUID(int=8))
    assert other.state == "REVOKED"


def test_members_of_enumerations_stand_for_their_values_as_queue_and_priority(app, peek):
    queue, urgency = Enum("Queues", {"MAIL": "mail"}, type=str), IntEnum("Urgency", {"NOW": 7})
    app.send_task("t", queue=queue.MAIL, priority=urgency.NOW)
    assert [(f"{message.queue}", message.priority) for message in peek(app, "mail")] == [("mail", 7)]


@pytest.mark.parametrize("how", ["worker", "eager", "call"])
def test_a_copy_of_the_context_of_a_finished_task_has_no_request(app, drain, how):
    """On free-threaded Python 3.14, a thread starts with such a copy, and a pool's thread outlives the task."""
    copies = []

    @app.task(bind=True)
    def upload(self, customer):
        copies.append(contextvars.copy_context())
        assert copies[0].run(lambda: list(self.request.args)) == [customer]

    {"worker": upload.delay, "eager": lambda name: upload.apply((name,), throw=True), "call": upload}[how]("ann")
    assert [each.state for each in drain(app)] == ["SUCCESS"] * (how == "worker")
    assert copies[0].run(lambda: (upload.request.args, app.current_task, app.current_worker_task)) == (None, None, None)


def test_an_eager_coroutine_runs_inside_a_plain_call_also_on_an_event_loop(app):
    class Loud(app.Task):
        def __call__(self, depth):
            return super().__call__(depth).upper()

    @app.task(base=Loud, bind=True)
    async def echo(self, depth):
        return "a" + await self.run(depth - 1) if depth else "b"

    async def on_a_loop():
        return echo.apply((1,)).get()

    assert [echo.apply((1,)).get(), asyncio.run(on_a_loop())] == ["AB", "AB"]
    assert inspect.iscoroutinefunction(echo.run)


@pytest.mark.skipif(sys.version_info < (3, 11), reason="asyncio.Runner is new in Python 3.11")
def test_a_call_may_run_the_coroutine_with_a_runner_that_it_creates(app):
    def make_runner():
        return asyncio.Runner()

    class Bridge(app.Task):
        def __call__(self):
            with make_runner() as runner:
                return runner.run(self.run())

    @app.task(base=Bridge)
    async def answer():
        return 42

    assert answer.apply().get() == 42


def test_an_assigned_base_class_applies_to_earlier_and_later_tasks_without_their_own(app):
    async def coroutine():
        return "value"

    earlier = app.task(name="earlier", bind=True, max_retries=7)(lambda self: "value")
    awaited = app.task(coroutine)
    own = app.task(name="own", base=Task)(lambda: "value")
    assert earlier.apply().get() == "value"

    class InContext(app.Task):
        max_retries = 1
        throws = (KeyError,)

        def __init__(self):
            self.results = []

        def __call__(self, *args, **kwargs):
            return f"{self.run(*args, **kwargs)} in context"

        def on_success(self, retval, *_):
            self.results.append(retval)

    app.Task = InContext
    later = app.task(name="later")(lambda: "value")
    for task in (earlier, awaited, later):
        assert [task.apply().get()] == task.results == ["value in context"]
    assert (earlier.max_retries, awaited.max_retries, earlier.throws) == (7, 1, (KeyError,))
    assert own.apply().get() == "value"
    app.Task = Task
    assert awaited.apply().get() == "value"
    with pytest.raises(TypeError, match=r"app\.Task must be a subclass of celeriac\.Task"):
        app.Task = object


@pytest.mark.parametrize("is_discovered", [False, True])
def test_a_task_module_that_exits_is_an_import_error(app, tmp_path, monkeypatch, is_discovered):
    (tmp_path / "script_that_exits.py").write_text("import sys\nsys.exit(0)\n")
    monkeypatch.syspath_prepend(tmp_path)
    if is_discovered:
        app.autodiscover_tasks(["script_that_exits"])
    else:
        app.conf.include = ["script_that_exits"]
    with pytest.raises(ImportError, match=r"called exit\(0\)"):
        app._celeriac.load_tasks()
