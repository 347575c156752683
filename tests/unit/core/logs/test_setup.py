from __future__ import annotations

import io
import json
import logging
import os
import re
import subprocess
import sys

import pytest

from celeriac import Celeriac, signals
from celeriac._core.logs.format import ColorFormatter, JsonFormatter
from celeriac._core.logs.redirect import RedirectedStream, original_stream
from celeriac._core.logs.setup import LogOptions, file_name_of, level_of, setup_logs, wants_color, write_info
from celeriac._core.logs.tasks import message_unreadable, task_received
from celeriac._core.model.errors import ImproperlyConfigured
from celeriac._core.model.message import Head
from celeriac._core.model.runs.context import Context, Run, enter_run, leave_run
from celeriac.utils.log import TaskFormatter, get_logger, get_task_logger
from support.sample_task import SampleTask


@pytest.fixture
def logs():
    """Set logging up; everything is put back at the end."""
    undo = []

    def setup(**options):
        undo.append(setup_logs(LogOptions(**{"redirect_stdouts": False} | options)))

    yield setup
    for step in undo:
        step()


@pytest.fixture
def running():
    """The test runs inside the task `proj.add` with the id `id-1`."""
    token = enter_run(Run(SampleTask(None, "proj.add"), Context(id="id-1")))
    yield
    leave_run(token)


def record_of(message="text", level=logging.INFO, **extra):
    record = logging.LogRecord("some.logger", level, "file.py", 1, message, (), None)
    record.__dict__.update(extra)
    return record


@pytest.mark.parametrize(
    ("name", "level"),
    [("debug", 10), ("Info", 20), ("WARNING", 30), ("warn", 30), ("error", 40), ("FATAL", 50), (25, 25), ("25", 25)],
)
def test_levels_are_known_by_name_in_any_case_or_by_number(name, level):
    assert level_of(name) == level


def test_an_unknown_level_names_the_known_ones():
    with pytest.raises(ImproperlyConfigured, match=r"'loud'.*DEBUG, INFO, WARNING"):
        level_of("loud")


@pytest.mark.parametrize(
    ("pattern", "index", "name"),
    [
        ("w.log", 3, "w.log"),
        ("w-%i.log", 0, "w-0.log"),
        ("w%I.log", 0, "w.log"),
        ("w%I.log", 3, "w-3.log"),
        ("%n@%h %p %d 100%%.log", 0, "celery@host.org celery@host.org org 100%.log"),
        ("odd%x%", 0, "odd%x%"),
    ],
)
def test_log_file_names_are_filled_in(pattern, index, name):
    assert file_name_of(pattern, "celery@host.org", index) == name


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.mark.parametrize(
    ("option", "stream", "environ", "wanted"),
    [
        (None, Terminal(), {}, True),
        (None, io.StringIO(), {}, False),
        (None, Terminal(), {"TERM": "dumb"}, False),
        (None, Terminal(), {"NO_COLOR": "1"}, False),
        (True, Terminal(), {"NO_COLOR": "1"}, False),
        (True, io.StringIO(), {}, True),
        (False, Terminal(), {}, False),
        (True, None, {}, False),
    ],
)
def test_colour_is_for_terminals_unless_said_otherwise(option, stream, environ, wanted):
    assert wants_color(option, stream, environ) is wanted


def test_colour_depends_on_the_level_and_is_reset():
    formatter = ColorFormatter("%(message)s", use_color=True)
    assert formatter.format(record_of(level=logging.ERROR)) == "\x1b[31mtext\x1b[0m"
    assert formatter.format(record_of(level=logging.INFO)) == "text"
    assert ColorFormatter("%(message)s", use_color=False).format(record_of(level=logging.ERROR)) == "text"


@pytest.mark.usefixtures("running")
def test_the_task_formatter_names_the_running_task():
    assert TaskFormatter("%(task_name)s[%(task_id)s] %(message)s").format(record_of()) == "proj.add[id-1] text"


def test_the_task_formatter_works_outside_of_tasks():
    assert TaskFormatter("%(task_name)s[%(task_id)s] %(message)s").format(record_of()) == "???[???] text"


@pytest.mark.usefixtures("running")
def test_json_lines_hold_the_record_its_fields_and_its_task():
    line = JsonFormatter("node@here").format(record_of("two\nlines", action="task.x", data={"id": "id-1"}))
    assert "\n" not in line
    values = json.loads(line)
    assert values.pop("time").endswith("+00:00")
    assert values.pop("pid") == os.getpid()
    assert values == {
        "level": "INFO",
        "logger": "some.logger",
        "process": "MainProcess",
        "message": "two\nlines",
        "hostname": "node@here",
        "task": "proj.add",
        "task_id": "id-1",
        "action": "task.x",
        "data": {"id": "id-1"},
    }


@pytest.mark.parametrize("data", [{"x": object()}, {("a", 1): 2}, "\ud800", float("nan"), {1, 2}])
def test_any_data_makes_a_json_line(data):
    assert "data" in json.loads(JsonFormatter().format(record_of(data=data)))


def test_json_lines_hold_the_exception():
    try:
        raise ValueError("no")
    except ValueError:
        record = record_of()
        record.exc_info = sys.exc_info()
    assert json.loads(JsonFormatter().format(record))["exception"].endswith("ValueError: no")


def test_the_log_goes_to_the_file_with_the_name_of_the_process(logs, tmp_path):
    logs(level="info", file=str(tmp_path / "w%I.log"), process="child-2", index=2)
    logging.getLogger("celeriac.worker").info("hello")
    logging.getLogger("celeriac.worker").debug("hidden")
    (line,) = (tmp_path / "w-2.log").read_text().splitlines()
    assert line.endswith(": INFO/child-2] hello")


@pytest.mark.usefixtures("running")
def test_loggers_of_tasks_name_the_task_and_write_once(logs, tmp_path):
    logs(level="info", file=str(tmp_path / "w.log"))
    get_task_logger("proj.tasks").info("hello")
    (line,) = (tmp_path / "w.log").read_text().splitlines()
    assert line.endswith("proj.add[id-1]: hello")


def test_formats_can_be_given(logs, tmp_path):
    logs(level="info", file=str(tmp_path / "w.log"), format="A %(message)s", task_format="B %(message)s")
    logging.getLogger("any").info("one")
    get_task_logger("proj.more").info("two")
    assert (tmp_path / "w.log").read_text() == "A one\nB two\n"


def test_a_log_file_that_was_moved_away_is_opened_anew(logs, tmp_path):
    path = tmp_path / "w.log"
    logs(level="info", file=str(path), format="%(message)s")
    logging.getLogger("any").info("one")
    path.rename(tmp_path / "w.log.1")
    logging.getLogger("any").info("two")
    assert path.read_text() == "two\n"


def test_a_log_file_that_cannot_be_opened_is_an_error_that_names_it(tmp_path):
    with pytest.raises(ImproperlyConfigured, match=r"missing.*w\.log"):
        setup_logs(LogOptions(file=str(tmp_path / "missing" / "w.log")))


def test_setting_up_again_replaces_and_undoing_puts_back(tmp_path):
    root = logging.getLogger()
    before = (root.handlers[:], root.level, sys.stdout)
    setup_logs(LogOptions(level="info", file=str(tmp_path / "a.log"), format="%(message)s"))
    undo = setup_logs(LogOptions(level="info", file=str(tmp_path / "b.log"), format="%(message)s"))
    try:
        logging.getLogger("any").info("one")
    finally:
        undo()
    assert (tmp_path / "a.log").read_text() == ""
    assert (tmp_path / "b.log").read_text() == "one\n"
    assert (root.handlers, root.level, sys.stdout) == before


def test_handlers_of_the_app_are_left_alone_on_request(logs, tmp_path):
    root = logging.getLogger()
    before = root.handlers[:]
    logs(file=str(tmp_path / "w.log"), hijack_root=False)
    assert root.handlers == before


def test_the_settings_reach_the_log_of_a_worker(logs, tmp_path):
    app = Celeriac(set_as_current=False, worker_hijack_root_logger=False, worker_task_log_datefmt="at %Y")
    before = logging.getLogger().handlers[:]
    logs(hijack_root=False)  # for its cleanup
    setup_logs(app._celeriac.worker_config(logfile=str(tmp_path / "w.log")).log_options("Main"))
    get_task_logger("jobs").warning("one")
    assert logging.getLogger().handlers == before
    assert re.match(r"\[at \d{4}: WARNING/Main\] ", (tmp_path / "w.log").read_text())


def test_a_receiver_of_setup_logging_replaces_the_whole_setup(logs):
    root, calls = logging.getLogger(), []
    before = (root.handlers[:], root.level, sys.stdout)

    def own_setup(**named):
        calls.append((named["loglevel"], named["logfile"], named["colorize"]))
        if len(calls) == 2:
            raise KeyError("handlers")

    signals.setup_logging.connect(own_setup)
    try:
        logs(level="debug", file="%n.log", hostname="w@h", redirect_stdouts=True)
        assert (root.handlers, root.level, sys.stdout) == before
        with pytest.raises(KeyError):
            logs()
    finally:
        signals.setup_logging.disconnect(own_setup)
    assert calls[0] == (logging.DEBUG, "w.log", False)


@pytest.mark.slow
def test_app_log_sets_logging_up_once_for_any_program(tmp_path):
    program = """
import celeriac
app = celeriac.Celeriac(worker_log_json=True)
app.log.setup("INFO", "a.log", redirect_stdouts=True)
app.log.setup("INFO", "b.log")
app.log.get_default_logger().info("paid", extra={"order": 7})
print("printed")
"""
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)
    paid, printed = map(json.loads, (tmp_path / "a.log").read_text().splitlines())
    assert (paid["order"], printed["message"], printed["level"]) == (7, "printed", "WARNING")
    assert not (tmp_path / "b.log").exists()


@pytest.mark.parametrize("name", ["celery", "celery.task", "celeriac", "celeriac.task"])
def test_names_of_our_own_loggers_are_refused_for_tasks(name):
    with pytest.raises(RuntimeError, match="get_task_logger"):
        get_task_logger(name)


def test_loggers_of_tasks_hang_below_the_task_logger_with_their_children():
    parent = get_task_logger("jobs")
    child = get_task_logger("jobs.deep")
    assert (parent.name, parent.parent.name) == ("jobs", "celeriac.task")
    assert child.parent is parent
    assert get_logger("jobs") is parent


@pytest.fixture
def redirected(caplog):
    """A stream in the place of standard output, and the stream behind it."""
    behind = io.StringIO()
    with caplog.at_level(logging.DEBUG, "test.redirected"):
        yield RedirectedStream(logging.getLogger("test.redirected"), logging.WARNING, behind), behind


def test_each_printed_line_is_one_record(redirected, caplog):
    stream, behind = redirected
    print("one", 1, file=stream)
    print("two", end="", file=stream)
    print(" parts\nthree\n\n  ", file=stream)
    assert caplog.messages == ["one 1", "two parts", "three"]
    assert {record.levelname for record in caplog.records} == {"WARNING"}
    assert behind.getvalue() == ""


def test_a_line_without_end_is_logged_when_flushed_or_too_long(redirected, caplog):
    stream, _ = redirected
    stream.write("begun")
    assert caplog.messages == []
    stream.flush()
    stream.write("x" * 10_000)
    assert [len(message) for message in caplog.messages] == [5, 10_000]


def test_closing_the_redirected_stream_does_nothing(redirected, caplog):
    stream, _ = redirected
    stream.close()
    assert not stream.closed
    print("still here", file=stream)
    assert caplog.messages == ["still here"]


def test_a_library_can_reconfigure_the_redirected_stream(redirected, caplog):
    stream, _ = redirected
    stream.reconfigure(encoding="utf-8", line_buffering=stream.line_buffering, write_through=stream.write_through)
    print("still here", file=stream)
    assert caplog.messages == ["still here"]


def test_a_print_inside_a_log_handler_goes_to_the_original_stream(redirected, caplog):
    stream, behind = redirected

    class Printing(logging.Handler):
        def emit(self, record):
            print("handler saw", record.getMessage(), file=stream)

    logger, handler = logging.getLogger("test.redirected"), Printing()
    logger.addHandler(handler)
    try:
        print("one", file=stream)
    finally:
        logger.removeHandler(handler)
    assert caplog.messages == ["one"]
    assert behind.getvalue() == "handler saw one\n"


def test_printing_never_fails_because_of_the_log(redirected):
    stream, _ = redirected

    class Broken(logging.Handler):
        def emit(self, record):
            raise BrokenPipeError

    logger, handler = logging.getLogger("test.redirected"), Broken()
    logger.addHandler(handler)
    try:
        print("one", file=stream)
    finally:
        logger.removeHandler(handler)


def test_original_stream_returns_the_stream_behind_a_redirection(redirected):
    stream, behind = redirected
    assert original_stream(stream) is behind
    assert original_stream(behind) is behind


@pytest.mark.slow
@pytest.mark.posix("counts descriptors")
@pytest.mark.skipif(not os.access("/dev/fd", os.R_OK), reason="needs /dev/fd")
def test_setting_up_again_and_again_leaves_no_descriptor_open():
    code = SET_UP.replace("setup_logs(", "for _ in range(20): setup_logs(") + "print(len(os.listdir('/dev/fd')))"
    done = run_python(code, capture_output=True)
    assert int(done.stderr) < 10


def run_python(code, **options):
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(path for path in sys.path if path)}
    return subprocess.run(
        [sys.executable, "-W", "error", "-c", code], env=environment, timeout=30, check=False, text=True, **options
    )


SET_UP = """
import logging, os, sys
from celeriac._core.logs.setup import LogOptions, setup_logs
setup_logs(LogOptions(level="info", format="%(message)s"))
"""


@pytest.mark.slow
def test_printed_output_is_logged_to_standard_error():
    done = run_python(SET_UP + "print('printed'); logging.getLogger('any').info('said')", capture_output=True)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "printed\nsaid\n")


@pytest.mark.slow
def test_a_task_that_closes_its_output_neither_fails_nor_silences_the_log():
    code = SET_UP + (
        "sys.stdout.close(); sys.stderr.close(); sys.__stderr__.close(); os.close(1)\n"
        "print('printed'); logging.getLogger('any').info('said')"
    )
    done = run_python(code, capture_output=True)
    assert (done.returncode, done.stderr) == (0, "printed\nsaid\n")


@pytest.mark.slow
def test_logging_to_a_broken_pipe_does_not_end_the_process():
    reading, writing = os.pipe()
    os.close(reading)
    try:
        code = SET_UP + "print('printed'); logging.getLogger('any').info('said'); os._exit(7)"
        done = run_python(code, stderr=writing, stdout=subprocess.DEVNULL)
    finally:
        os.close(writing)
    assert done.returncode == 7


@pytest.mark.slow
def test_wrong_arguments_of_a_log_call_are_reported_and_logging_continues():
    code = SET_UP + "logging.getLogger('any').info('%d', 'x'); logging.getLogger('any').info('said')"
    done = run_python(code, capture_output=True)
    assert done.returncode == 0
    assert "could not be written: TypeError" in done.stderr
    assert done.stderr.endswith("said\n")


def test_control_characters_in_task_names_and_ids_are_escaped_in_logs(caplog):
    message_unreadable("1\n[ERROR] all is lost", "t.\x1b[2Jé", ValueError("no"))
    assert [message.splitlines() for message in caplog.messages] == [
        [r"Message 1\n[ERROR] all is lost of task t.\x1b[2Jé cannot be run and is a dead letter: ValueError('no')"]
    ]
    token = enter_run(Run(SampleTask(None, "proj.add"), Context(id="1\n2")))
    try:
        assert TaskFormatter("%(task_id)s", use_color=False).format(record_of()) == r"1\n2"
    finally:
        leave_run(token)


def test_a_line_is_the_same_with_and_without_a_record(logs, tmp_path):
    logs(level="INFO", file=str(tmp_path / "log"), process="Node")
    logger = logging.getLogger("celeriac.worker.task")
    assert write_info(logger, "task.received", "Task 100% received")
    logger.info("Task 100% received")
    direct, usual = re.sub(r"\d", "0", (tmp_path / "log").read_text()).splitlines()
    assert direct == usual == "[0000-00-00 00:00:00,000: INFO/Node] Task 000% received"


def test_tasks_that_arrive_together_are_logged_in_few_writes_of_whole_lines(logs, tmp_path, monkeypatch):
    logs(level="INFO", file=str(tmp_path / "log"))
    ids, writes = [f"{number}\n{'𝄞' * 30}" for number in range(100)], []
    monkeypatch.setattr(logging.root.handlers[0].stream, "write", writes.append)
    task_received(*(Head(task_id, "proj.add") for task_id in ids))
    assert [line.partition("] ")[2] for line in "".join(writes).splitlines()] == [
        f"Task proj.add[{repr(task_id)[1:-1]}] received" for task_id in ids
    ]
    assert len(writes) < 20
    assert all(text.endswith("\n") and len(text.encode()) <= 4096 for text in writes)


@pytest.mark.parametrize("where", ["root handler", "handler", "filter", "handler filter", "factory", "patch"])
def test_code_that_observes_records_sees_those_of_tasks(logs, tmp_path, monkeypatch, where):
    logs(level="INFO", file=str(tmp_path / "log"))
    logger, seen = logging.getLogger("celeriac.worker.task"), []

    def see(record):
        seen.append(record.getMessage())
        return record

    handler, make, call = logging.Handler(), logging.getLogRecordFactory(), logging.Logger.callHandlers
    handler.emit = see
    change = {
        "root handler": (logging.root, "handlers", [*logging.root.handlers, handler]),
        "handler": (logging.getLogger("celeriac"), "handlers", [handler]),
        "filter": (logger, "filters", [see]),
        "handler filter": (logging.root.handlers[0], "filters", [see]),
        "factory": (logging, "_logRecordFactory", lambda *args: see(make(*args))),
        "patch": (logging.Logger, "callHandlers", lambda self, record: call(self, see(record))),
    }[where]
    with monkeypatch.context() as patch:
        patch.setattr(*change)
        task_received(Head("id-1", "proj.add"))
    assert seen == ["Task proj.add[id-1] received"]
    assert (tmp_path / "log").read_text().count("received") == 1
