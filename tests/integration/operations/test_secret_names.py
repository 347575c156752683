"""Arguments with built-in secret names, in an app without `task_hidden_arguments`."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pydantic
import pytest

from celeriac import Celeriac, durable, xstarmap
from celeriac._core.model.calls.hidden import MASK, SECRETS, HiddenArguments, masked_reprs
from celeriac._core.monitoring.history.runs import TaskRun
from celeriac._core.monitoring.history.writer import HistoryWriter
from celeriac._core.wire.protocol2 import decode_request
from celeriac.console import console_app
from celeriac.exceptions import CeleriacWarning, NoEffectWarning
from celeriac.testing import Sandbox
from support.console import runs_of, serving
from support.paths import APPS
from support.waiting import WAIT_S, eventually
from support.workers import Site

pytestmark = pytest.mark.slow

SECRET = "s3cret"
OPTIONS = {"headers": {"Authorization": SECRET}, "max_tokens": 4711}
SECRET_NAMES = """password new_password2 PASSWD passphrase secret client_secret secrets token accessToken api_key apikey
X-Api-Key aws_secret_access_key private_key secret_key credentials Authorization"""
OTHER_NAMES = "max_tokens tokens token_count tokenizer key cache_key secretary passenger author"


@pytest.fixture
def app():
    with Celeriac("secrets", broker="memory://", backend="memory://") as app:
        yield app


@pytest.fixture
def site(tmp_path):
    with closing(Site(tmp_path, APPS / "login_jobs.py", "")) as site:
        yield site


@pytest.mark.parametrize("hidden", [SECRETS, HiddenArguments.of(["pin"])], ids=["default", "with a setting"])
def test_secret_names_are_masked_as_keys_and_fields_and_others_are_not(hidden):
    for name in (SECRET_NAMES + " " + OTHER_NAMES).split():
        mapping = repr({name: SECRET})
        calls = [("()", mapping), (f"([{mapping}],)", "{}"), (f"(Login({name.replace('-', '_')}='s3cret'),)", "{}")]
        is_shown = {SECRET in "".join(hidden.in_reprs(*call)) for call in calls}
        assert is_shown == {name in OTHER_NAMES.split()}, name


@pytest.mark.parametrize(("hidden", "pin"), [([], "1234"), (["pin"], MASK)])
def test_a_program_reads_the_values_back_except_those_that_the_app_hides(app, hidden, pin):
    app.conf.update(task_hidden_arguments=hidden, result_extended=True)

    @app.task(bind=True)
    def log_in(self, password, **options):
        if not self.request.retries:
            raise self.retry(countdown=0)
        return self.request.argsrepr, self.request.kwargsrepr

    with Sandbox(app):
        result = log_in.delay(SECRET, token=SECRET, pin="1234")
        assert result.get() == [repr((SECRET,)), repr({"token": SECRET, "pin": pin})]
        assert (result.args, result.kwargs) == ([SECRET], {"token": SECRET, "pin": "1234"})
        assert log_in.apply_async([SECRET], argsrepr="(hidden,)").get()[0] == "(hidden,)"


@pytest.mark.parametrize("body", [lambda self, password: self.retry(), lambda self, **options: self.retry()])
def test_the_error_after_the_last_retry_quotes_no_secret(app, body):
    log_in = app.task(name="log_in", bind=True, max_retries=0)(body)
    with Sandbox(app):
        text = str(log_in.delay(password=SECRET).get(propagate=False))
    assert (MASK in text, SECRET in text) == (True, False)


def test_the_event_of_a_sent_task_shows_no_secret(app):
    app.conf.task_send_sent_event = True
    log_in = app.task(name="log_in")(lambda name, password: None)
    events = []
    receiver = app.events.Receiver(handlers={"task-sent": events.append})
    with ThreadPoolExecutor(1) as threads:
        capture = threads.submit(receiver.capture, limit=1, timeout=WAIT_S, wakeup=False)
        eventually(lambda: receiver.is_listening)
        log_in.apply_async(("ann", SECRET), queue="sent")
        capture.result()
    assert [event["args"] for event in events] == [repr(("ann", MASK))]


@pytest.mark.parametrize(
    ("task", "items", "shown"),
    [
        ("celery.starmap", "[('s3cret', 'ann'), ['s3cret', (1, 2)]]}", "[('*', 'ann'), ['*', (1, 2)]]}"),
        ("celery.chunks", "[('s3cret',)], 'n': 2}", "[('*',)], 'n': 2}"),
        ("celery.starmap", "[('s3cret', 'ann'), ('s3c...", "[('*', 'ann'), ('*'"),
        ("celery.map", "['s3cret', ('s3cret', 's3cret')]}", "['*', '*']}"),
    ],
)
def test_the_items_of_a_map_are_masked_by_position_even_if_cut_off(task, items, shown):
    hidden = {"log_in": HiddenArguments("password", positions=(0,), has_parameter=True)}
    start = "{'task': log_in(), 'it': "
    assert masked_reprs(hidden.get, task, "()", start + items) == ("()", start + shown.replace("*", MASK))


def test_the_items_of_a_map_are_masked_only_if_its_task_has_a_secret_parameter(app):
    app.conf.task_default_queue = "maps"
    log_in = app.task(name="log_in")(lambda name, password: None)
    add = app.task(name="add")(lambda x, y: None)
    log_in.starmap([("ann", SECRET)]).delay()
    log_in.chunks([("ann", SECRET)], 1).delay()
    add.starmap([(1, 4711)]).delay()

    texts = [waiting.message.kwargs for waiting in app.operations.queues.peek("maps")]
    assert [(SECRET in text, MASK in text, "4711" in text) for text in texts] == [
        (False, True, False),
        (False, True, False),
        (False, False, True),
    ]


def test_nothing_that_people_read_shows_a_secret(site):
    def send(task, *args, **options):
        return site.app.send_task(f"login_jobs.{task}", args, **options)

    worker = site.start_worker("-c", "1", "-l", "info", "--log-json")
    failed = [send("sign_up", "ann", SECRET), send("request", OPTIONS)]
    failed.append(xstarmap(site.app.signature("login_jobs.sign_up"), [("ann", SECRET)], app=site.app).delay())
    delayed = [send("sign_up", "ann", SECRET, countdown=3600), send("request", OPTIONS, countdown=3600)]
    waiting = site.app._celeriac.producer.broker().admin.peek("celery", 9, "delayed")
    assert [SECRET in decode_request(each.message).argsrepr for each in waiting] == [True, True]
    with pytest.warns(CeleriacWarning, match="sent by name"):
        site.app.schedules.add("often", "login_jobs.request", 3600, args=(OPTIONS,))
    for result in failed:
        assert result.get(WAIT_S, propagate=False).args == (len(SECRET),)
        run = runs_of(site.app, result.id)[0]
        assert MASK in run.args + run.kwargs

    commands = ["failures list --json", "history --json", "inspect scheduled", "schedule list --json"]
    commands += [f"task {result.id}" for result in (*failed, *delayed)]
    shown = {command: site.cli(*command.split()).stdout for command in commands}
    site.app.task(name="login_jobs.sign_up")(lambda name, password: None)  # a console has the code of the tasks
    with serving(console_app(site.app)) as client:
        shown |= {page: client.get(f"/api/{page}").text for page in ("tasks?tab=delayed", "schedules")}
    assert worker.stop() == 0
    shown["log"] = site.logs()

    assert [name for name, text in shown.items() if SECRET in text or MASK not in text] == []
    assert "4711" in shown["failures list --json"]


@pytest.mark.parametrize("has_history", [True, False], ids=["history", "plain jobs"])
def test_nothing_that_people_read_shows_a_positional_secret_of_a_nested_signature(tmp_path, has_history):
    source = (APPS / "login_jobs.py").read_text()
    if not has_history:
        source += "app.conf.update(worker_send_task_events=False, worker_task_history=False)"
    (tmp_path / "jobs.py").write_text(source)

    with closing(Site(tmp_path)) as site:
        site.app.conf.worker_task_history = has_history
        sign_up = site.app.signature("jobs.sign_up", ("ann", SECRET))
        items = xstarmap(site.app.signature("jobs.sign_up"), [("ann", SECRET)], app=site.app)
        forms = [sign_up, json.loads(json.dumps(sign_up)), sign_up.clone() | sign_up.clone(), items]
        worker = site.start_worker("-c", "1", "-l", "info", "--log-json")

        results = []
        for then in forms:
            results += [site.app.send_task("jobs.later", (then, ending)) for ending in ("value", "error", "retry")]
            site.app.send_task("jobs.later", kwargs={"then": then, "ending": "value"}, countdown=3600)
        for result in results:
            result.get(WAIT_S, propagate=False)
        with pytest.warns(CeleriacWarning, match="sent by name"):
            site.app.schedules.add("often", "jobs.later", 3600, args=(forms, "value"))

        commands = ["failures list --json", "inspect scheduled", "schedule list --json"]
        shown = {command: site.cli(*command.split()).stdout for command in commands}
        assert worker.stop() == 0
        shown["log"] = site.logs()

    leaks = [(name, line) for name, text in shown.items() for line in text.splitlines() if SECRET in line]
    assert leaks == []
    assert [name for name, text in shown.items() if MASK not in text] == []


def test_the_history_masks_what_a_worker_has_recorded_in_the_clear(app):
    app.task(name="sign_up")(lambda name, password, options: None)
    run = TaskRun(time.time(), "7", "sign_up", "SUCCESS", "celery", args=repr(("ann", SECRET, OPTIONS)))
    writer = HistoryWriter(app._celeriac.state_store.backend("the task history"))
    writer.add_runs([run])
    writer.flush()

    (found,) = app.history.search().runs
    assert app.history.runs("7") == [found]
    assert (SECRET in found.args, found.args.count(MASK), "4711" in found.args) == (False, 2, True)


def test_a_program_gets_the_values_from_inspect_except_those_that_the_app_names(site):
    site.start_worker("-c", "1")
    site.app.send_task("login_jobs.sign_up", ("ann", SECRET), {"page_token": "p42"}, countdown=3600)

    def scheduled_call():
        (calls,) = site.app.control.inspect(timeout=WAIT_S, limit=1).scheduled().values()
        (call,) = [each for each in calls if each["request"]["name"] == "login_jobs.sign_up"]
        return json.dumps([call["request"]["args"], call["request"]["kwargs"]])

    assert scheduled_call() == json.dumps([["ann", SECRET], {"page_token": "p42"}])
    site.app.conf.task_hidden_arguments = ["page_*"]
    assert scheduled_call() == json.dumps([["ann", SECRET], {"page_token": MASK}])


def test_a_list_is_shown_although_the_task_modules_cannot_be_imported(app):
    app.conf.include = ["missing_module"]
    app.send_task("log_in", ("ann",), {"password": SECRET})
    (waiting,) = app.operations.queues.peek("celery")
    assert (waiting.message.args, waiting.message.kwargs) == ("('ann',)", repr({"password": MASK}))


def test_a_secret_is_no_key_of_statistics_and_the_task_still_runs(app):
    with Sandbox(app), pytest.warns(NoEffectWarning, match="stats_by: api_key has the name of a secret"):  # noqa: PT031
        task = app.task(name="ask", stats_by="api_key")(lambda api_key: "answer")
        assert task.delay(SECRET).get() == "answer"
        assert task._celeriac.policy.stats_by == ()


def test_the_steps_of_a_task_are_hidden_only_if_it_has_a_secret_parameter(app):
    def body():
        durable.step("fetch", dict, token=SECRET, plain="visible")
        durable.wait_for("approval")

    with_secret = app.task(name="with_secret", durable=True)(lambda password: body())
    without = app.task(name="without", durable=True)(lambda order: body())
    with Sandbox(app) as sandbox:
        results = with_secret.delay(SECRET), without.delay(7)
        sandbox.drain()
        texts = [str(app.operations.tasks.journal(result.id)) for result in results]
    assert [("visible" in text, SECRET in text) for text in texts] == [(False, False), (True, False)]


class Login(pydantic.BaseModel):
    name: str
    password: str


def test_a_validation_error_of_pydantic_quotes_no_secret(app):
    @app.task(pydantic=True)
    def log_in(login: Login): ...

    assert SECRET not in str(log_in.apply(({"password": SECRET},)).result)
    assert "visible" in str(log_in.apply(({"name": ["visible"], "password": SECRET},)).result)
