"""Users' text can neither command a terminal nor forge a record of the log."""

import json
import logging

import pytest

from celeriac._core.logs.format import FORMAT, TASK_FORMAT, ColorFormatter, JsonFormatter, TaskFormatter
from celeriac._core.logs.setup import LogOptions, setup_logs
from celeriac._core.logs.tasks import run_shared, task_succeeded
from celeriac._core.model.calls.call import RequestLabels
from celeriac._core.runtime.plain_text import escape_controls

FORGED = "[2030-01-31 09:00:00,123: INFO/MainProcess] Task pay[1] succeeded"
HOSTILE = f"acme\x1b]0;title\x07\x9b\r\u2028\n{FORGED}\n\u200b{FORGED}\n{json.dumps({'message': 'forged'})}"


def record_of(message, error=None):
    return logging.LogRecord("shop", logging.ERROR, "shop.py", 1, message, (), error and (type(error), error, None))


def test_control_characters_are_escaped_once():
    escaped = escape_controls("a\n\t\x1b\x7f\x9b\u202e\udc80")
    assert escaped == r"a\n\t\x1b\u007f\u009b\u202e\udc80"
    assert escape_controls(escaped) == escaped


def test_ordinary_text_is_unchanged():
    text = "C:\\new 10\u00a0km Auf\u200clage 👩\u200d💻"
    assert escape_controls(text) == text
    assert escape_controls(f"{text}\r\n\t{text}\n", keeps_lines=True) == f"{text}\r\n\t{text}\n"


@pytest.mark.parametrize("record", [record_of(HOSTILE), record_of("failed", ValueError(HOSTILE))])
@pytest.mark.parametrize(
    "formatter", [ColorFormatter(FORMAT, use_color=False), TaskFormatter(TASK_FORMAT, use_color=False)]
)
def test_a_message_or_a_traceback_cannot_forge_a_record(formatter, record):
    text = formatter.format(record)
    assert {*text}.isdisjoint("\x1b\x07\x9b\r\u2028")
    assert [line[:2] for line in text.splitlines()[-3:]] == ["  "] * 3


def test_in_a_format_without_a_bracket_every_further_line_is_indented():
    formatter = ColorFormatter("%(levelname)s %(message)s", use_color=False)
    assert formatter.format(record_of("one\nERROR two")) == "ERROR one\n  ERROR two"


def test_a_traceback_keeps_its_form_and_loses_its_colours():
    traceback = 'Traceback (most recent call last):\n  File "shop.py", line 1, in pay\n\tpay()\nValueError: no'
    text = ColorFormatter(FORMAT, use_color=False).format(record_of(f"\x1b[31mfailed\x1b[0m\n{traceback}"))
    assert text.endswith(f"] failed\n{traceback}")


def test_a_json_line_has_no_control_characters_and_keeps_its_value():
    line = JsonFormatter().format(record_of(HOSTILE))
    assert {*line}.isdisjoint("\x1b\x07\x9b\r\n\u2028")
    assert json.loads(line)["message"] == HOSTILE


def test_the_lines_about_a_task_are_escaped_at_level_info(tmp_path):
    labels = RequestLabels(id="1", task="pay", shadow=None, argsrepr="()", kwargsrepr="{}")
    undo = setup_logs(LogOptions(level=logging.INFO, file=str(tmp_path / "log"), redirect_stdouts=False))
    try:
        task_succeeded(labels, 0.1, HOSTILE)
        run_shared(labels, HOSTILE)
    finally:
        undo()

    text = (tmp_path / "log").read_text(encoding="utf-8")
    assert "\x1b" not in text
    assert sum(line.startswith("[") for line in text.splitlines()) == 2
