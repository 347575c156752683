"""What hooks do to the stored result, and other rules that differ from Celeriac's own."""

import pytest

from shim.conftest import PROJECTS, PYTHON, Project
from support.paths import celery_python
from support.waiting import eventually
from support.workers import Worker

pytestmark = pytest.mark.slow


@pytest.fixture(params=["shim", pytest.param("celery", marks=pytest.mark.proof)])
def python(request):
    """The compatibility package, and Celery as a control."""
    found = PYTHON if request.param == "shim" else celery_python()
    if found is None:
        pytest.skip("no environment with Celery")
    return found


@pytest.mark.parametrize("results", ["redis", pytest.param("db", marks=pytest.mark.proof), "subclass"])
def test_what_a_hook_does_to_the_stored_result_stays(tmp_path, redis_url, python, results):
    project = Project(PROJECTS / "hooks", tmp_path, redis_url, python)
    if results != "redis":
        project.environment["CELERY_RESULT_BACKEND"] = "db+sqlite:///results.db"
    if results == "subclass":
        project.environment["AUDITED"] = "1"
    assert project.run_with_worker("jobs", "python", "client.py").splitlines() == [
        "['paid', 1]",
        *["SUCCESS SUCCESS PENDING"] * 2,  # no state replaces a success
        *["FAILURE DECLINED PENDING"] * 2,
        "RETRY DECLINED PENDING",
        "ValueError('no funds')",
    ]
    assert len(list(project.folder.glob("audit-*-FAILURE"))) == (6 if results == "subclass" else 0)


def test_a_polled_chord_completes_although_a_hook_forgets_the_result_of_a_member(tmp_path, redis_url):
    project = Project(PROJECTS / "hooks", tmp_path, redis_url)
    project.environment["CELERY_RESULT_BACKEND"] = "db+sqlite:///results.db"
    send = """
from celery import chord
from jobs import echo, pay
print(chord([pay.s("after_return", "forget", "return"), echo.s(1)], echo.s())().get(40))
"""
    assert project.run_with_worker("jobs", "python", "-c", send).strip() == "['paid', 1]"


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    ("workflow", "printed"),
    [("first | last", "paid"), pytest.param("group(first, echo.s(1)) | last", "['paid', 1]", marks=pytest.mark.proof)],
)
@pytest.mark.parametrize("ending", ["return", "return once"])
def test_a_kill_between_the_result_and_the_acknowledgement_loses_no_step(
    tmp_path, redis_url, workflow, printed, ending
):
    project = Project(PROJECTS / "hooks", tmp_path, redis_url)
    with (project.folder / "jobs.py").open("a") as source:
        source.write("app.conf.worker_lease_s = 2\n")
    send = f"""
from celery import group
from jobs import app, echo, pay
first = pay.s("on_success", "hang", "{ending}").set(task_id="first")
last = echo.s().set(task_id="last")
({workflow}).delay()
print(app.AsyncResult("first").get(40), app.AsyncResult("last").state)
"""
    program = (str(PYTHON.with_name("celery")), "-A", "jobs")
    worker = Worker(
        project.folder,
        "-c",
        "1",
        environment=project.environment,
        inherit_environment=False,
        program=program,
        python=PYTHON,
    )
    try:
        assert project.run("python", "-c", send) == "paid PENDING\n"
        eventually((project.folder / "hanging").exists)
    finally:
        worker.kill_all()
    wait = "from jobs import app; print(app.AsyncResult('last').get(40))"
    assert project.run_with_worker("jobs", "python", "-c", wait).strip() == printed


WITHOUT_WORKER = """
import warnings
from celery import signals
from jobs import Changing, app
app.conf.update(task_store_eager_result=True, task_default_priority=6, task_routes={"*": {"priority": 3}})
from jobs import echo, pay

for throw in False, True:
    try:
        pay.apply(("on_failure", "state", "raise"), task_id=str(throw), throw=throw)
    except ValueError:
        print("raised")
    print(app.AsyncResult(str(throw)).state)

signals.before_task_publish.connect(lambda properties, **_: print(properties["priority"]), weak=False)
echo.delay(1)
echo.apply_async([1], priority=9)
app.send_task("elsewhere")

warnings.simplefilter("error")
print(app.task(base=Changing, name="periodic", run_every=5)(echo.run).run_every)
"""


def test_eager_hooks_default_priorities_and_options_of_a_base_class_are_as_in_celery(tmp_path, redis_url, python):
    printed = Project(PROJECTS / "hooks", tmp_path, redis_url, python).run("python", "-c", WITHOUT_WORKER)
    assert printed.split() == ["DECLINED", "raised", "PENDING", "6", "9", "3", "5"]


NATIVE_FEATURES = """
from pathlib import Path
from celery.contrib.testing.worker import start_worker
from jobs import Changing, app, echo
app.conf.update(task_blob_store=f"file://{Path.cwd()}/blobs", task_blob_bytes_min=10_000)
app.conf.update(task_default_priority=6, task_routes=[lambda *_, **__: {}])

def fail(hook, change):
    raise ValueError

async def fail_later(hook, change):
    raise ValueError

tasks = [
    app.task(fail, name="ordered", base=Changing, ordered_by="hook"),
    app.task(fail, name="unique", base=Changing, unique_for=60),
    app.task(fail, name="durable", base=Changing, durable=True),
    app.task(fail_later, base=Changing),
]
large = app.task(lambda: "x" * 2_000_000, name="large", base=Changing)
with start_worker(app, perform_ping_check=False):
    ids = [task.delay("on_failure", "state").id for task in tasks]
    print(len(large.delay().get(40)), any(file.is_file() for file in Path("blobs").rglob("*")))
    for task_id in ids[2:]:
        app.AsyncResult(task_id).get(40, propagate=False)
print(*map(app.backend.get_state, ids))
"""


def test_only_tasks_that_celery_could_not_run_are_stored_after_their_hooks(project):
    printed = project("hooks").run("python", "-c", NATIVE_FEATURES)
    assert printed.split() == ["2000000", "True", "DECLINED", "DECLINED", "FAILURE", "FAILURE"]


IN_SANDBOX = """
from celeriac.testing import Sandbox
from jobs import app, pay
with Sandbox(app):
    failed = pay.delay("on_failure", "state", "raise")
    print(pay.delay("", "", "return").get(40), failed.state)
"""


def test_what_a_hook_does_also_stays_in_a_sandbox(project):
    assert project("hooks").run("python", "-c", IN_SANDBOX) == "paid DECLINED\n"


SUBCLASSES = """
from celery import Celery
from celery.exceptions import ImproperlyConfigured
from jobs import Audited

app = Celery(override_backends={"db": Audited}, state_backend="db+sqlite:///state.db")
app.GroupResult("group", [app.AsyncResult("member")]).save()
print(type(app.backend).__name__, app.GroupResult.restore("group")[0].id, app.schedules.list()[0].name)
try:
    Celery(override_backends={"db": type("Own", (Audited,), {"task_cls": object})}).backend
except ImproperlyConfigured as error:
    print(error)
"""


def test_a_subclass_of_the_database_backend_holds_only_results_and_cannot_change_their_rows(project):
    copy = project("hooks")
    copy.environment["CELERY_RESULT_BACKEND"] = "db+sqlite:///results.db"
    used, refused = copy.run("python", "-c", SUBCLASSES).splitlines()
    assert used == "Audited member celery.backend_cleanup"
    assert "Own.task_cls would have no effect" in refused
