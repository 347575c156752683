"""Tables for people."""

from __future__ import annotations

import io
import json
import math

import pytest
from rich.console import Console

from celeriac._core.monitoring.counts import QueueCounts
from celeriac.cli.output.fitting import UncroppedConsole
from celeriac.cli.output.nodes import show_tasks
from celeriac.cli.output.outcome import ResultSnapshot, as_json
from celeriac.cli.output.tables import Display, show_depths
from celeriac.operations import QueueStats


def test_a_queue_with_a_very_long_name_takes_one_line():
    out = io.StringIO()
    names = ("mail", "x" * 60, "y" * 10_000)
    unknown = dict.fromkeys(QueueStats.__struct_fields__[1:])
    queues = [QueueStats(QueueCounts(name, ready=1), **unknown) for name in names]
    show_depths(Display(Console(file=out, width=160), 0.0), queues)
    lines = out.getvalue().splitlines()
    assert len(lines) == 1 + len(names)
    assert "x" * 60 in lines[2]
    assert "yyy..." in lines[3]


def test_an_estimate_is_marked_on_the_numbers_and_not_on_a_dash():
    out = io.StringIO()
    unknown = dict.fromkeys(QueueStats.__struct_fields__[1:])
    stats = QueueStats(QueueCounts("mail", delayed=30, is_estimate=True), **unknown)
    show_depths(Display(Console(file=out, width=160), 0.0), [stats])
    assert out.getvalue().splitlines()[1].split()[:3] == ["mail", "-", "~30"]


@pytest.mark.slow
@pytest.mark.parametrize("task_id", ["0b9c6a52-6f0e-4f43-9d0b-1f6f0c1d2e3f", "order-" + "7" * 90])
def test_an_id_and_the_end_of_a_task_name_are_whole_at_every_width(task_id):
    name = "company.shop.orders.background.tasks.export_catalog"
    task = {"hostname": "celery@web-1.example.com", "id": task_id, "name": name, "args": "('globex',)", "time_start": 1}
    for width in range(20, 200):
        out = io.StringIO()
        show_tasks(Display(UncroppedConsole(file=out, width=width), 9.0), [task, task], running=True)
        assert out.getvalue().split().count(task_id) == 2, width
        assert out.getvalue().count(".export_catalog") == 2, width


def test_numbers_that_json_lacks_are_printed_as_null():
    answer = ResultSnapshot("a", "SUCCESS", {"mean": math.nan, "max": math.inf, "text": "NaN"}, None, None)
    assert json.loads(as_json(answer))["result"] == {"mean": None, "max": None, "text": "NaN"}
