"""What a task can do on a thread that it has started, which does not inherit its request."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial

import pytest

from celeriac.testing import start_worker
from support.waiting import WAIT_S, eventually


def on_thread(function, *args):
    with ThreadPoolExecutor(1) as executor:
        return executor.submit(function, *args).result(WAIT_S)


def progress_warnings(caplog):
    return [record for record in caplog.records if "progress() stores nothing" in record.getMessage()]


@pytest.mark.parametrize("way", ["two slots", "eager", "function", "body"])
def test_progress_on_a_thread_that_cannot_tell_its_call_warns_once(app, way, caplog):
    both_run = threading.Barrier(2 if way == "two slots" else 1)

    @app.task(bind=True)
    def convert(self):
        both_run.wait(WAIT_S)
        on_thread(self.progress, 1, 2)
        on_thread(self.progress, 2, 2)
        both_run.wait(WAIT_S)
        return "done"

    if way == "two slots":
        with start_worker(app, concurrency=2):
            assert [result.get(WAIT_S) for result in (convert.delay(), convert.delay())] == ["done"] * 2
    else:
        calls = {"eager": lambda: convert.apply().get(), "function": convert, "body": convert.run}
        assert calls[way]() == "done"
    assert len(progress_warnings(caplog)) == 1


def test_progress_on_a_thread_reaches_the_only_slot_if_that_runs_the_same_task(app, caplog):
    @app.task(bind=True)
    def other(self): ...

    @app.task(bind=True)
    def convert(self):
        on_thread(self.progress, 1, 2)
        on_thread(other.progress, 2, 2)
        return self.AsyncResult(self.request.id).progress().percent

    with start_worker(app):
        assert convert.delay().get(WAIT_S) == 50
    assert [record.args for record in progress_warnings(caplog)] == [(other.name,)]


def test_progress_from_a_thread_that_outlives_the_body_does_not_replace_the_outcome(app):
    stop = threading.Event()
    has_reported = threading.Event()
    threads = []

    def report():
        while not stop.is_set():
            convert.progress(1, 2)
            has_reported.set()

    @app.task
    def convert():
        threads.append(threading.Thread(target=report))
        threads[0].start()
        has_reported.wait(WAIT_S)
        raise KeyError("late")

    with start_worker(app):
        result = convert.delay()
        try:
            assert isinstance(result.get(WAIT_S, propagate=False), KeyError)
        finally:
            stop.set()
            threads[0].join(WAIT_S)
        assert app.AsyncResult(result.id).state == "FAILURE"


@pytest.mark.parametrize("way", ["itself", "new thread", "old context", "old context on a new thread"])
def test_a_thread_that_outlives_its_call_reports_nothing_for_the_next_call(app, way, caplog):
    next_call_runs = threading.Event()
    executor = ThreadPoolExecutor(1)
    lingering = []

    def transfer(context):
        next_call_runs.wait(WAIT_S)
        report = partial(upload.progress, 1, 2, "acme/payroll.csv")
        if "old context" in way:
            report = partial(context.run, report)
        return on_thread(report) if "new thread" in way else report()

    @app.task(bind=True)
    def upload(self, tenant):
        if tenant == "acme":
            lingering.append(executor.submit(transfer, copy_context()))
            return None
        next_call_runs.set()
        lingering[0].result(WAIT_S)
        return self.AsyncResult(self.request.id).info

    with executor, start_worker(app):
        upload.delay("acme").get(WAIT_S)
        assert upload.delay("globex").get(WAIT_S) is None
    assert len(progress_warnings(caplog)) == 1


def test_progress_reaches_the_call_from_a_thread_of_its_thread(app):
    @app.task(bind=True)
    def convert(self):
        on_thread(on_thread, self.progress, 1, 2)
        return self.AsyncResult(self.request.id).state

    with start_worker(app):
        assert [convert.delay().get(WAIT_S) for _ in range(2)] == ["PROGRESS"] * 2


@pytest.mark.parametrize(("has_context", "second_state"), [(False, "PENDING"), (True, "PROGRESS")])
def test_the_thread_of_a_shared_executor_needs_the_context_after_its_first_call(app, has_context, second_state):
    executor = ThreadPoolExecutor(1)

    @app.task(bind=True)
    def convert(self):
        context = copy_context()
        callback = (lambda *done: context.copy().run(self.progress, *done)) if has_context else self.progress
        executor.submit(callback, 1, 2).result(WAIT_S)
        return self.AsyncResult(self.request.id).state

    with executor, start_worker(app):
        assert [convert.delay().get(WAIT_S) for _ in range(2)] == ["PROGRESS", second_state]


def test_progress_on_a_thread_with_the_context_is_stored(app):
    finish = threading.Event()

    @app.task(bind=True)
    def convert(self):
        on_thread(copy_context().run, self.progress, 1, 2)
        finish.wait(WAIT_S)

    with start_worker(app):
        result = convert.delay()
        assert eventually(result.progress).percent == 50
        finish.set()


@pytest.mark.parametrize("options", [{}, {"autoretry_for": (KeyError,)}])
def test_progress_does_nothing_in_a_task_that_is_called_as_a_function_on_any_thread(app, options):
    @app.task(bind=True, **options)
    def convert(self):
        self.progress(1, 2)
        return "done"

    assert [convert(), convert.run(), on_thread(convert), on_thread(convert.run)] == ["done"] * 4


def test_a_thread_sees_the_shutdown_of_an_embedded_worker_only_until_it_has_ended(app):
    seen = []

    @app.task(bind=True)
    def convert(self):
        seen.append(on_thread(lambda: self.request.is_stopping))
        seen.append(on_thread(eventually, lambda: self.request.is_stopping))

    with start_worker(app):
        convert.delay()
        eventually(lambda: seen)

    assert seen == [False, True]
    assert not convert.request.is_stopping
