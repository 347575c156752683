"""The command `bundles`, what `why` says about bundles, and the console's endpoints for them."""

from __future__ import annotations

import json
import logging
import shlex

import pytest

from celeriac import Celeriac
from celeriac.cli import main
from celeriac.console import Access, console_app
from support.console import serving

pytestmark = pytest.mark.slow

NAMES = ["pause", "-7", "--json", "a/b ?#&%20+", "  two  spaces ", "[bold]x[/] <b>{name}</b>", 'it\'s "$HOME" `id`']


@pytest.fixture
def app(tmp_path):
    with Celeriac("mails", broker=f"sqlite:///{tmp_path}/store.db", set_as_current=False) as app:
        app.task(name="send", shared=False)(lambda to: None)
        yield app


@pytest.fixture
def run(app, capsys):
    def run(*words, status=0):
        assert main(list(words), app=app) == status
        return "".join(capsys.readouterr())

    return run


def fill(app, name):
    with app.bundle(name, keep_open=True):
        return app.tasks["send"].delay("ann")


def test_bundles_are_listed_up_to_a_limit(app, run):
    app.tasks["send"].delay("ann")
    assert run("bundles") == "There are no bundles.\n"
    for name in ("first", "second"):
        fill(app, name)

    assert run("bundles").splitlines()[1].split()[:5] == ["second", "open", "..........", "0%", "1"]
    assert "There are more" in run("bundles", "--limit", "1")
    rows = json.loads(run("bundles", "--limit", "0", "--json"))
    assert [(row["name"], row["waiting"], row["ended"]) for row in rows] == [("second", 1, None), ("first", 1, None)]


def test_the_four_actions_report_what_they_have_changed(app, run):
    fill(app, "campaign")
    assert "Paused the bundle 'campaign'" in run("bundles", "campaign", "pause")
    assert "No change: the bundle is paused" in run("bundles", "campaign", "pause")
    assert "Resumed" in run("bundles", "campaign", "resume")
    assert json.loads(run("bundles", "campaign", "close", "--json"))["state"] == "closed"

    assert "Confirm with --yes" in run("bundles", "campaign", "cancel", status=2)
    assert app.bundle("campaign").state == "closed"
    assert "Cancelled" in run("bundles", "campaign", "cancel", "--yes")
    assert "(cancelling)" in run("bundles", "campaign")
    ended = json.loads(run("bundles", "campaign", "cancel", "--yes", "--no-wait", "--json"))
    assert (ended["cancelled"], ended["has_changed"], bool(ended["ended"])) == (1, True, True)


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("bundles campain pause", "did you mean 'campaign'?"),
        ("bundles pause campaign", "bundles campaign pause"),
        ("bundles campaign puase", "Did you mean `pause`?"),
        ("bundles campaign close --no-wait", "only to cancel"),
        ("why --bundle campain", "did you mean 'campaign'?"),
        ("why", "either"),
        ("why some-id --bundle campaign", "either"),
    ],
)
def test_a_wrong_command_names_the_fix_and_changes_nothing(app, capsys, words, text):
    fill(app, "campaign")
    assert main(words.split(), app=app) != 0
    assert text in capsys.readouterr().err
    assert app.bundle("campaign").state == "open"


@pytest.mark.parametrize("name", NAMES)
def test_any_name_is_shown_as_text_and_the_command_that_why_suggests_resumes_it(app, run, name):
    call = fill(app, name)
    run("bundles", "--", name, "pause")
    assert name.strip() in run("bundles")
    assert run("why", "--bundle", name) == run("bundles", "--", name)
    assert json.loads(run("why", call.id, "--json"))["bundle"] == name

    words = shlex.split(run("why", call.id).partition("Resume the bundle with: ")[2])
    run(*words[words.index("bundles") :])
    assert app.bundle(name).state == "open"


def test_why_gives_each_reason_with_its_command(app, run):
    fill(app, "campaign")
    answer = run("why", "--bundle", "campaign")
    assert "Bundle 'campaign' (open): 1 waiting, 0 succeeded, 0 failed, 0 cancelled." in answer
    assert "bundles campaign close" in answer
    assert "worker -Q celery" in answer

    reasons = json.loads(run("why", "--bundle", "campaign", "--json"))["reasons"]
    assert [reason["kind"] for reason in reasons] == ["open", "no_worker"]


def test_the_console_logs_each_action_and_a_read_only_one_refuses_it(app, caplog):
    name = " a/b ?#& "
    fill(app, name)
    steps = {"pause": "paused", "resume": "open", "close": "closed", "cancel": "cancelled"}
    with serving(console_app(app, access=Access(read_only=True))) as client:
        assert [each["name"] for each in client.get("/api/bundles").json()["bundles"]] == [name]
        assert {client.post(f"/api/bundles/{verb}", json={"name": name}).status_code for verb in steps} == {403}

    with serving(console_app(app)) as client, caplog.at_level(logging.INFO, "celeriac.console"):
        assert client.get("/api/bundle", params={"name": "other"}).status_code == 404
        for verb, state in steps.items():
            assert client.post(f"/api/bundles/{verb}", json={"name": name}).json() == {"has_changed": True}
            assert client.get("/api/bundle", params={"name": name}).json()["state"] == state
            assert f"bundles/{verb} {{'name': {name!r}}}: done" in caplog.text
