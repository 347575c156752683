"""The objects that programs extend or are handed answer as those of Celery 5.7 do."""

import json
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from shim.conftest import PROJECTS, PYTHON, Project
from support.paths import celery_python
from support.waiting import SCALE

pytestmark = pytest.mark.slow


def test_each_expression_has_the_value_that_it_has_in_celery(tmp_path, redis_url):
    if celery_python() is None:
        pytest.skip("real Celery is not installed; run `make peers`")

    def evaluate(name, python):
        project = Project(PROJECTS / "objects", tmp_path / name, python=python)
        del project.environment["CELERY_BROKER_URL"], project.environment["CELERY_RESULT_BACKEND"]
        shutil.copy(PROJECTS / "objects" / "expressions.txt", project.folder)
        return json.loads(project.run("python", "expressions.py", redis_url))

    with ThreadPoolExecutor() as threads:
        ours, theirs = threads.map(evaluate, ("ours", "theirs"), (PYTHON, celery_python()))
    assert ours == theirs
    # A mistake in the table would raise on both sides.
    assert [value.split()[1] for value in theirs.values() if value.startswith("raises ")] == [
        "InvalidTaskError", "TypeError", "TypeError", "ConnectionError", "KeyError",
    ]  # fmt: skip


@pytest.mark.parametrize(
    "pool",
    [
        "prefork",
        *(pytest.param(pool, marks=pytest.mark.proof) for pool in ("threads", "solo", "solo --single-process")),
    ],
)
def test_a_worker_applies_restored_revocations_and_feeds_celerys_loggers(project, pool):
    """As observed in Celery 5.7, except that a prefork child of Celery changes only its own copy of the state."""
    copy = project("started")
    copy.run("python", "client.py", "send")
    assert copy.run_with_worker("jobs", "python", "client.py", options=("-P", *pool.split())).splitlines() == [
        "REVOKED REVOKED REVOKED SUCCESS",
        "[True, False]",
        "REVOKED REVOKED",
        "[['jobs', 'logged'], ['celery.redirected', 'printed']]",
        "[True, True, True]",
    ]
    assert "jobs.work is done" in copy.log
    assert "succeeded in" not in copy.log
    assert "jobs.divide raised unexpected and failed\nTraceback" in copy.log


@pytest.mark.parametrize("words", [("worker", "-c", "1"), ("queue", "beat")], ids=["called", "nested"])
def test_the_command_group_runs_the_current_app_when_a_program_uses_it(project, words):
    copy = project("started")
    stop = "signals.%s.connect(lambda **_: os._exit(42), weak=False)\n"
    with (copy.folder / "jobs.py").open("a") as jobs:
        jobs.write("app.conf.broker_url = os.environ.pop('CELERY_BROKER_URL')\n")
        jobs.write(stop % "beat_init" + stop % "celeryd_after_setup")
    done = subprocess.run(
        [PYTHON, "manage.py", *words],
        cwd=copy.folder,
        env=copy.environment,
        capture_output=True,
        timeout=50 * SCALE,
        check=False,
    )
    assert done.returncode == 42, done.stderr
    assert b"default app" not in done.stderr


OWN_WORKER = """
from celery import Celery, signals
from celery.contrib.testing import worker
seen = []
class Own(worker.TestWorkController):
    def on_consumer_ready(self, consumer):
        seen.append("ready")
        super().on_consumer_ready(consumer)
signals.worker_init.connect(lambda sender, **_: seen.append(type(sender).__name__), weak=False)
worker.test_worker_started.connect(lambda **_: seen.append("started"), weak=False)
with worker.start_worker(Celery(), WorkController=Own):
    print(*seen)
"""


def test_start_worker_uses_the_worker_class_that_it_is_given(project):
    assert project("started").run("python", "-c", OWN_WORKER) == "Own ready started\n"


LATE_BILLIARD = """
from celery import Celery
app = Celery("late")
@app.task
def index():
    from billiard import current_process
    return current_process().index
"""


def test_a_task_that_imports_billiard_finds_the_index_of_its_process(project):
    copy = project("started")
    (copy.folder / "late.py").write_text(LATE_BILLIARD)
    assert copy.run_with_worker("late", "python", "-c", "import late; print(late.index.delay().get(40))") == "0\n"


ANNOTATED = """
from dataclasses import make_dataclass
from celery import Celery
app = Celery(task_always_eager=True)
Card, Cash = make_dataclass("Card", ["number"]), make_dataclass("Cash", ["cents"])

@app.task
def show(pair: tuple[int, int], stock: dict[int, int], means: Card | Cash, card: Card) -> tuple:
    return [pair, stock, means, card]

print(show.delay((1, 2), {7: 3}, {"cents": 5}, {"number": 4}).get())
"""


def test_a_native_app_keeps_its_types_although_the_package_is_imported(tmp_path):
    program = ANNOTATED.replace("app = Celery(", "import celeriac\napp = celeriac.Celeriac(")
    program = program.replace("means: Card | Cash", "means: Cash").replace(
        "[pair, stock, means, card]", "repr([pair, stock, card])"
    )
    printed = Project(PROJECTS / "objects", tmp_path, "memory://", PYTHON).run("python", "-c", program)
    assert printed.strip() == "[(1, 2), {7: 3}, Card(number=4)]"


def test_no_annotation_converts_a_value(tmp_path):
    printed = Project(PROJECTS / "objects", tmp_path, "memory://", PYTHON).run("python", "-c", ANNOTATED)
    assert printed.strip() == "[[1, 2], {'7': 3}, {'cents': 5}, {'number': 4}]"


CONVERTED_BY_THE_PROGRAM = """
import dataclasses, functools
from celery import Celery, Task
from kombu.utils.json import register_type
app = Celery(task_always_eager=True)
Card, Cash = dataclasses.make_dataclass("Card", ["number"]), dataclasses.make_dataclass("Cash", ["cents"])
register_type(Cash, "cash", lambda cash: cash.cents, Cash)

def convert(function, data, cash):
    return dataclasses.asdict(function(Card(**data), cash))

class Converting(Task):
    def __call__(self, *args):
        return convert(self.run, *args)

def pay(card: Card, cash: Cash) -> Card:
    return Card(card.number + cash.cents)

decorated = functools.wraps(pay)(lambda *args: convert(pay, *args))
for task in app.task(name="decorated")(decorated), app.task(base=Converting)(pay):
    print(task.delay({"number": 4}, Cash(1)).get())
    print(task.delay(Card(4), Cash(1)).get())
"""


def test_a_program_that_makes_its_own_models_gets_plain_data(tmp_path):
    printed = Project(PROJECTS / "objects", tmp_path, "memory://", PYTHON).run("python", "-c", CONVERTED_BY_THE_PROGRAM)
    assert printed.splitlines() == ["{'number': 5}"] * 4
