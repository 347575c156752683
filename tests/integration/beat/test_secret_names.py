"""The default name of a periodic task, which contains its arguments."""

import json
from contextlib import closing

import pytest

from celeriac import Celeriac, chord, group
from celeriac._core.model.calls.hidden import MASK
from celeriac.beat.catalog import as_shown
from celeriac.console import console_app
from celeriac.schedules.names import shown_name
from support.console import serving
from support.waiting import eventually
from support.workers import Site

pytestmark = [pytest.mark.slow, pytest.mark.clean_store("it compares the whole list of entries")]

SOURCE = """
from celeriac import Celeriac

app = Celeriac("jobs")


@app.task
def fetch(user, password): ...


app.add_periodic_task(0.2, fetch.s("eu", password="s3cret" + "1"))
app.add_periodic_task(3600, fetch.s("eu", password="s3cret" + "2"))
"""
SHOWN = f"jobs.fetch('eu', password={MASK!r})"


@pytest.fixture
def app():
    with Celeriac("jobs", broker="memory://", backend="memory://") as app:
        yield app


def test_the_log_and_the_commands_mask_the_name_and_accept_what_they_show(tmp_path):
    (tmp_path / "jobs.py").write_text(SOURCE)
    with closing(Site(tmp_path)) as site:
        site.start_command("beat", "-l", "info")
        eventually(lambda: any(SHOWN in line for line in site.lines("beat.log")))

        commands = [("pause", f"{SHOWN} #2"), ("next",), ("trigger", SHOWN), ("list",), ("list", "--json")]
        answers = [site.cli("schedule", *command) for command in commands]
        answers.append(site.cli("report"))

        assert [answer.returncode for answer in answers] == [0] * len(answers)
        assert "s3cret" not in str([*site.lines("beat.log"), *(each.stdout + each.stderr for each in answers)])
        enabled = {each["name"]: each["enabled"] for each in json.loads(answers[-2].stdout)}
        assert (enabled[SHOWN], enabled[f"{SHOWN} #2"]) == (True, False)


def test_the_console_pauses_by_the_shown_name_and_the_store_keeps_the_real_one(app):
    fetch = app.task(name="jobs.fetch")(lambda user, password: None)
    names = [app.add_periodic_task(60, fetch.s("eu", password=f"s3cret{number}")) for number in (1, 2)]

    with serving(console_app(app)) as client:
        client.post("/api/schedules/pause", json={"name": f"{SHOWN} #2"}).raise_for_status()
        listing = client.get("/api/schedules")
        assert "s3cret" not in listing.text + client.get("/metrics").text

    listed = {each["name"]: each for each in listing.json()["schedules"]}
    assert (len(listed[SHOWN]["next_runs_at"]), listed[f"{SHOWN} #2"]["paused"]) == (3, True)
    assert names[1] == "jobs.fetch('eu', password='s3cret2')"
    assert [app.schedules.get(name).entry.enabled for name in names] == [True, False]


def test_only_the_secret_arguments_of_a_default_name_are_masked(app):
    fetch = app.task(name="fetch")(lambda user, password="": None)
    app.add_periodic_task(60, fetch.s("eu", "s3cret"))
    app.add_periodic_task(60, fetch.s("s3cret"), args=["us"])
    app.add_periodic_task(60, fetch.s("asia"))
    app.add_periodic_task(60, fetch.s("eu", "s3cret"), name="refresh(token=daily)")

    names = {as_shown(app, info).name for info in app.schedules.list() if not info.name.startswith("celery.")}
    assert names == {f"fetch('eu', {MASK!r})", f"fetch('us', {MASK!r})", "fetch('asia')", "refresh(token=daily)"}


CALLS = {
    "signature": lambda secret, other: secret,
    "argument": lambda secret, other: other.s(secret),
    "keyword": lambda secret, other: other.s(then=secret),
    "dictionary": lambda secret, other: other.s(then=json.loads(json.dumps(secret))),
    "callback": lambda secret, other: other.s().set(link=secret),
    "chain": lambda secret, other: other.s(then=secret | other.s()),
    "group": lambda secret, other: other.s(then=group(other.s(), secret)),
    "chord": lambda secret, other: other.s(then=chord([secret], other.s())),
    "starmap": lambda secret, other: secret.type.starmap([secret.args]),
    "chunks": lambda secret, other: other.s(then=secret.type.chunks([secret.args], 1)),
}


@pytest.mark.parametrize("form", CALLS)
def test_no_positional_secret_is_in_the_settings_the_shown_name_or_the_error_of_an_entry(app, form):
    fetch = app.task(name="fetch")(lambda user, password: None)
    other = app.task(name="other")(lambda then=None: None)
    call = CALLS[form](fetch.s("eu", "s3cret"), other)
    with pytest.raises(ValueError, match="periodic task") as raised:
        app.add_periodic_task("at times", call)
    name = app.add_periodic_task(60, call)
    app.conf.beat_schedule["nightly"] = {"task": "fetch", "schedule": 60, "args": ("eu", "s3cret")}

    shown = [app.bugreport(), str(app.conf.table()), shown_name(app, name), str(raised.value)]
    assert [text for text in shown if "s3cret" in text] == []
    assert "nightly" in shown[0]
    assert "s3cret" in str(app.conf.beat_schedule[name])


def test_the_error_for_a_workflow_quotes_no_secret_of_its_steps(app):
    fetch = app.task(name="fetch")(lambda user=None, password=None: None)
    with pytest.raises(ValueError, match="is a workflow") as raised:
        app.add_periodic_task(60, fetch.s("eu", "s3cret") | fetch.si())
    assert "s3cret" not in str(raised.value)
