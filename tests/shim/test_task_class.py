"""What a subclass of `Task` finds in its class and its request. Each program also runs on Celery."""

import textwrap

import pytest

from shim.conftest import PYTHON
from support.paths import celery_python
from support.processes import run_python

pytestmark = pytest.mark.slow


@pytest.fixture
def run(tmp_path):
    def run(program):
        for python in filter(None, (PYTHON, celery_python())):
            done = run_python(["-c", textwrap.dedent(program)], cwd=tmp_path, python=python)
            assert (done.returncode, done.stderr) == (0, ""), python

    return run


def test_a_task_lacks_the_options_that_nobody_has_set_and_takes_those_of_a_later_base(run):
    run("""
        import logging
        from celery import Celery, Task

        logging.disable()
        app = Celery(broker="memory://")
        options = dict(
            queue="mail", autoretry_for=(KeyError,), dont_autoretry_for=(OSError,),
            retry_backoff=2, retry_backoff_max=9, retry_jitter=False, retry_kwargs={"max_retries": 1},
        )
        runs = []

        @app.task
        def plain(): pass

        @app.task(base=type("Base", (Task, type("Mixin", (), options)), {}))
        def mixed():
            runs.append(1)
            raise KeyError

        @app.task(bind=True, autoretry_for=(KeyError,), retry_backoff=True)
        def partly(self):
            return {1: "done"}[self.request.retries]

        assert [name for name in options if hasattr(Task, name) or hasattr(plain, name)] == []
        assert {name: getattr(mixed, name) for name in options} == options
        assert (mixed.apply().state, len(runs)) == ("FAILURE", 2)
        assert partly.apply().get() == "done"
    """)


def test_an_override_of_call_can_mark_its_request(run):
    run("""
        from celery import Celery, Task

        class Marking(Task):
            def __call__(self):
                request = self.request_stack.top
                before = request._protected
                request._protected = 1
                return before, self.run()

        @Celery(broker="memory://").task(base=Marking, bind=True)
        def marked(self):
            return self.request._protected

        assert [tuple(marked.apply().get()) for _ in range(2)] == [(0, 1), (0, 1)]
    """)


def test_an_option_of_the_apps_own_class_of_tasks_is_no_misspelling(run):
    run("""
        from celery import Celery, Task, shared_task

        @shared_task(default_retry_delays=(1,))
        def shared(): pass

        class App(Celery):
            task_cls = "__main__:Base"

        @App(broker="memory://").task(default_retry_delays=(2,))
        def own(): pass

        class Base(Task):
            default_retry_delays = ()

        assert (shared.default_retry_delays, own.default_retry_delays) == ((1,), (2,))
    """)


def test_the_retry_that_a_mock_returns_propagates_from_an_eager_run(run):
    run("""
        import logging
        from unittest import mock
        from celery import Celery
        from celery.exceptions import Retry

        @Celery(broker="memory://").task(bind=True)
        def fetch(self):
            raise self.retry()

        logging.disable()
        with mock.patch.object(fetch, "retry", return_value=Retry()):
            assert fetch.apply().state == "RETRY"
            try:
                fetch.apply(throw=True)
            except Retry:
                pass
            else:
                raise AssertionError("nothing was raised")
    """)


def test_a_mock_of_an_attribute_of_the_class_of_requests_applies(run):
    run("""
        from unittest import mock
        from celery import Celery
        from celery.app.task import Context

        @Celery(broker="memory://").task(bind=True)
        def report(self):
            return self.request.id, self.request.retries

        with mock.patch.object(report.request, "retries", 1):  # an earlier test must leave nothing behind
            assert report.request.retries == 1
        with mock.patch.object(Context, "retries", 4):
            assert report() == (None, 4)
        with mock.patch.object(Context, "id", new_callable=mock.PropertyMock, return_value="fixed"):
            assert report() == ("fixed", 0)
            assert report.apply(retries=2).get() == ("fixed", 2)
        assert report.apply(task_id="own").get() == ("own", 0)
    """)


def test_an_optional_header_named_due_at_is_none_if_it_was_not_sent(run):
    run("""
        from celery import Celery

        @Celery(broker="memory://").task(bind=True)
        def report(self):
            return self.request.get("due_at")

        assert report() is None
        assert report.apply().get() is None
    """)


def test_a_task_whose_request_is_a_mock_retries_by_its_count(run):
    run("""
        import itertools, logging
        from unittest import mock
        from celery import Celery, Task
        from celery.exceptions import Retry

        logging.disable()
        app = Celery(broker="memory://", task_always_eager=True, task_eager_propagates=True)

        @app.task(bind=True, max_retries=3)
        def by_hand(self):
            raise self.retry(exc=ConnectionError())

        @app.task(max_retries=3, autoretry_for=(ConnectionError,), retry_backoff=True)
        def automatic():
            raise ConnectionError

        for task, (retries, expected) in itertools.product((by_hand, automatic), ((2, Retry), (3, ConnectionError))):
            for call in task, task.delay:
                with mock.patch.object(Task, "request") as request:
                    request.configure_mock(called_directly=False, retries=retries)
                    try:
                        call()
                    except expected:
                        continue
                raise AssertionError(f"{call} raised nothing")
    """)


def test_the_hooks_of_an_eager_call_without_arguments_get_an_empty_tuple(run):
    run("""
        from celery import Celery

        app = Celery(broker="memory://", task_always_eager=True)
        seen = []

        @app.task(on_success=lambda self, value, task_id, args, kwargs: seen.append(args))
        def count(*numbers): pass

        count.delay(), count.apply_async(), count.apply([]), count.delay(1)
        assert seen == [(), (), (), [1]], seen
    """)


def test_a_call_with_an_empty_list_of_arguments_shows_them_as_a_tuple(run):
    run("""
        from celery import Celery
        from celery.signals import before_task_publish

        shown = []
        before_task_publish.connect(lambda headers, **_: shown.append(headers["argsrepr"]), weak=False)

        @Celery(broker="memory://").task
        def count(*numbers): pass

        count.apply_async([]), count.app.send_task("other", []), count.apply_async([1])
        assert shown == ["()", "()", "[1]"], shown
    """)


def test_a_durable_step_retries_with_the_default_options(tmp_path):
    program = """
        from celery import Celery
        from celeriac import durable

        app = Celery(broker="memory://", backend="memory://")
        outcomes = ["done", None]

        def fetch():
            return outcomes.pop() or {}["missing"]

        @app.task(durable=True, autoretry_for=(KeyError,), default_retry_delay=0)
        def order():
            return durable.step("fetch", fetch)

        assert order.apply().get() == "done"
    """
    done = run_python(["-c", textwrap.dedent(program)], cwd=tmp_path, python=PYTHON)
    assert done.returncode == 0, done.stderr
