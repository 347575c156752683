import builtins
import subprocess
import sys
import traceback

import pytest

from celeriac import group

pytest.importorskip("tblib")


def inner():
    raise KeyError("k")


def plain():
    inner()


def chained():
    try:
        inner()
    except KeyError as exc:
        raise ValueError("v") from exc


def grouped():
    try:
        inner()
    except KeyError as exc:
        raise builtins.ExceptionGroup("several", [exc]) from None


def frames(get):
    with pytest.raises(Exception) as caught:
        get(timeout=1)
    return [frame for frame in traceback.extract_tb(caught.tb) if frame.filename == __file__][1:]


@pytest.mark.parametrize(
    ("function", "names"), [(plain, ["plain", "inner"]), (chained, ["chained"]), (grouped, ["grouped"])]
)
def test_the_exception_has_the_frames_in_which_the_worker_raised_it(app, drain, function, names):
    if function is grouped and sys.version_info < (3, 11):
        pytest.skip("needs exception groups")
    app.conf.task_remote_tracebacks = True
    result = group(app.task(function).s()).delay()
    drain(app)
    for get in (result.get, app.AsyncResult(result.results[0].id).get):
        found = frames(get)
        assert [frame.name for frame in found] == names
        assert found[-1].line.startswith("raise ")


def test_a_stored_traceback_without_frames_does_not_hide_the_exception(app):
    app.conf.task_remote_tracebacks = True
    app.backend.store_result("a", KeyError("k"), "FAILURE", "see the log")
    with pytest.raises(KeyError):
        app.AsyncResult("a").get(timeout=1)


@pytest.mark.slow
def test_without_tblib_the_log_names_the_extra():
    program = """
import sys, celeriac
sys.modules["tblib"] = None
app = celeriac.Celeriac(broker="memory://", task_remote_tracebacks=True)
app.backend.store_result("a", KeyError("k"), "FAILURE", "text")
assert isinstance(app.AsyncResult("a").result, KeyError)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert '[tblib]"' in done.stderr
