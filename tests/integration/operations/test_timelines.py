"""The timeline of a job tells what has failed, on which input, when, and what to do, whatever the stores still have."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import AbstractContextManager

import pytest

from celeriac import chain, group
from celeriac.cli import main
from celeriac.operations import InvalidArgument, Timeline
from support.deploy import url_of
from support.timelines import JobSite, job_site, row_named
from support.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow

CHUNK = "contacts.tasks.import_chunk"
STORES = pytest.mark.parametrize("store", ["sqlite", "redis", "postgres", "rabbit"])
HISTORIES = pytest.mark.parametrize("has_history", [True, False], ids=["history", "no-history"])


def site_on(request, store: str, folder, **settings) -> AbstractContextManager[JobSite]:
    broker = url_of(request, store, folder)
    backend = url_of(request, "redis", folder) if store == "rabbit" else broker
    return job_site(folder, broker, backend, **settings)


@pytest.fixture
def site(tmp_path) -> Iterator[JobSite]:
    with job_site(tmp_path) as site:
        yield site


def has_failed(timeline: Timeline) -> bool:
    return timeline.task.state == "FAILURE" and bool(timeline.kept_ids)


def last_run_is(state: str):
    return lambda timeline: [attempt.run.state for attempt in timeline.task.attempts[-1:]] == [state]


def printed(site: JobSite, capsys, *words: str) -> tuple[str, str]:
    assert main(list(words), app=site.app) == 0
    return capsys.readouterr()


@pytest.mark.one_store
@STORES
@HISTORIES
@pytest.mark.parametrize("undo", [False, True], ids=["plain", "undone"])
def test_a_failed_import_names_the_chunk_and_its_action_resumes_it(request, tmp_path, store, has_history, undo):
    with site_on(request, store, tmp_path, worker_task_history=has_history) as site:
        job_id = site.start("import_file", "a.csv", undo=undo, download_s=0.3)
        known_count = 1 if undo and not has_history else 20

        def is_complete(timeline):
            has_members = (
                has_failed(timeline) and sum(row_named(timeline, "chunks").member_states.values()) >= known_count
            )
            return (
                has_members and timeline.failure.task == CHUNK and (last_run_is("FAILURE")(timeline) or not has_history)
            )

        timeline = site.timeline(job_id, is_complete)

        failure = timeline.failure
        assert (failure.steps, failure.arguments, failure.other_count) == (["chunks"], "upload='a.csv', chunk=17", 0)
        assert failure.error.startswith("json.decoder.JSONDecodeError: Expecting value")
        assert [frame.function for frame in failure.frames] == ["import_chunk", "parse_row"]
        assert "json/decoder.py" in failure.traceback
        assert timeline.started_at + 0.3 < failure.at < timeline.ended_at + 1
        assert any("history is off" in note for note in timeline.notes) == (not has_history)

        states = [(row.name, row.state) for row in timeline.rows[1:]]
        assert states == [("download", "SUCCESS"), ("chunks", "FAILURE"), *[("undo", "SUCCESS")] * undo]
        job, download, chunks = timeline.rows[:3]
        assert job.ended_at - job.started_at >= download.ended_at - download.started_at >= 0.3
        assert (chunks.ended_at > chunks.started_at, chunks.until_at, chunks.error) == (True, None, None)
        assert chunks.member_states == ({"FAILURE": 1, "SUCCESS": 19} if known_count > 1 else {"FAILURE": 1})
        assert chunks.members[0].task_id == failure.task_id

        site.release("repaired")
        if undo:
            assert (timeline.action, failure.remedy, failure.later_steps) == (None, "send_again", ["undo"])
            report = site.app.operations.durable.retry(job_id, from_step=failure.steps[0])
            assert "these earlier steps are not repeated, even if they have been undone: 'download'" in report.warnings
        else:
            assert timeline.action == "retry"
            site.app.operations.failures.retry(timeline.kept_ids)

        timeline = site.timeline(
            job_id, last_run_is("SUCCESS") if has_history else lambda it: it.task.state == "SUCCESS"
        )
        assert site.app.AsyncResult(job_id).get(timeout=WAIT_S) == 20 * 500
        assert (timeline.failure, timeline.action) == (None, None)
        assert [mark.kind for mark in timeline.rows[0].marks] == ["failure"] * has_history


@pytest.mark.parametrize("undo", [False, True], ids=["plain", "undone"])
def test_the_commands_print_the_error_once_with_the_step_and_the_input(site, capsys, undo):
    job_id = site.start("import_file", "a.csv", undo=undo)
    site.timeline(job_id, lambda timeline: has_failed(timeline) and last_run_is("FAILURE")(timeline))
    command = f"retry {job_id} --from chunks\n" if undo else f"retry {job_id}\n"

    for name in ("task", "why"):
        text, hint = printed(site, capsys, name, job_id)
        assert text.count("Expecting value") == 1, text
        assert "Failed step: chunks\n" in text
        assert f"{CHUNK}(upload='a.csv', chunk=17)" in text
        assert ("in parse_row" in text, "decoder.py" in text, "ChordError" in text) == (True, False, False)
        assert hint.endswith(command)
        assert ("If so, send it again, with a new id." in hint) == undo
        assert json.loads(printed(site, capsys, name, job_id, "--json")[0])["failure"]["steps"] == ["chunks"]

    text, _ = printed(site, capsys, "task", job_id)
    for part in (
        "step download",
        "Value: '/uploads/a.csv'",
        "downloading a.csv",
        "1 failed, 19 succeeded",
        "and 10 more",
    ):
        assert part in text
    text, _ = printed(site, capsys, "task", job_id, "--all", "--traceback")
    assert ("chunk=19" in text, "decoder.py" in text, " more" in text) == (True, True, False)


@HISTORIES
def test_a_failure_is_followed_through_a_called_job_but_not_past_an_error_of_its_own(tmp_path, has_history):
    with job_site(tmp_path, worker_task_history=has_history) as site:
        outer_id = site.start("import_all")
        failure = site.timeline(outer_id, lambda it: has_failed(it) and it.failure.task == CHUNK).failure
        assert (failure.steps, failure.arguments) == (["first file", "chunks"], "upload='a.csv', chunk=17")

        explaining_id = site.start("import_or_explain")
        timeline = site.timeline(explaining_id, has_failed)
        assert (timeline.failure.task_id, timeline.failure.error) == (explaining_id, "LookupError: ask the customer")
        assert timeline.failure.steps == ["one chunk"]
        assert "Expecting value" in row_named(timeline, "one chunk").members[0].error


def test_crashes_and_retries_are_marks_on_their_steps_and_a_wait_asks_for_its_event(site, capsys):
    job_id = site.start("order")
    timeline = site.timeline(job_id, lambda it: it.action == "send_event" and len(it.rows[0].marks) == 2)

    job, reserve, charge, approved = timeline.rows
    assert job.summary == "1 crash, 1 retry"
    assert [(mark.kind, mark.text) for mark in reserve.marks] == [("crash", "its process died")]
    assert [(mark.kind, mark.text) for mark in charge.marks] == [("retry", "ConnectionError('the provider is down')")]
    assert (approved.state, approved.marks, approved.ended_at, timeline.ended_at) == ("SUSPENDED", (), None, None)
    assert approved.until_at == pytest.approx(approved.started_at + 3 * 86400, abs=60)

    text, hint = printed(site, capsys, "task", job_id)
    assert ("Crashed at" in text, "Retried at" in text) == (True, True)
    assert f"notify {job_id} approved" in hint


@pytest.mark.one_store
@STORES
@HISTORIES
def test_a_workflow_shows_its_running_step_and_the_state_of_each_member(request, tmp_path, store, has_history):
    with site_on(request, store, tmp_path, worker_task_history=has_history) as site:
        job_id = site.start("export")
        timeline = site.timeline(job_id, lambda it: row_named(it, "Current step"))
        assert (timeline.action, timeline.rows[-1].state) == ("cancel", "RUNNING")

        site.release("prepare")
        states = {"RUNNING": 1, "QUEUED": 1, "SUCCESS": 1}
        site.timeline(job_id, lambda it: it.rows[-1].member_states == states)
        # A timeline reads the progress before the members, so the first one with these states may have the old count.
        timeline = site.timeline(job_id, lambda it: it.rows[-1].member_states == states)
        parts = timeline.rows[-1]
        assert (parts.state, parts.until_at, timeline.task.progress.done) == ("RUNNING", None, 1)
        assert [member.arguments for member in parts.members] == [
            "name='part'",
            "name='never'",
            "upload='b.csv', chunk=1",
        ]
        assert "until" not in timeline.task.why.text
        assert [row.until_at for row in site.app.operations.workflows.list().workflows] == [None]


def test_finished_calls_get_their_own_members_from_the_history(site):
    job_id = site.start("two_calls")

    def calls_of(timeline):
        return {row.name: sorted(member.arguments for member in row.members) for row in timeline.rows if row.members}

    expected = {
        "first": ["upload='a.csv', chunk=1", "upload='a.csv', chunk=2"],
        "second": ["upload='b.csv', chunk=3"],
    }
    timeline = site.timeline(job_id, last_run_is("SUCCESS"))
    assert calls_of(timeline) == expected
    assert timeline.notes == []


def test_a_long_timeline_is_folded_and_each_row_can_be_reached(site):
    job_id = site.start("count", 300)
    timeline = site.timeline(job_id, last_run_is("SUCCESS"))
    (fold,) = [row for row in timeline.rows if row.kind == "folded"]
    assert (len(timeline.rows), fold.name, fold.summary) == (52, "250 more", "250 succeeded")

    values = set()
    rows_from = None
    while True:
        rows = site.app.operations.timelines.read(job_id, rows_from=rows_from).rows
        values |= {row.value for row in rows if row.kind == "step"}
        later = [row.folded_from for row in rows if row.kind == "folded" and row.folded_from > (rows_from or 0)]
        if not later:
            break
        rows_from = later[0]
    assert values == set(map(str, range(300)))
    assert len(site.app.operations.timelines.read(job_id, fold=False).rows) == 301

    for name, value in (("rows_from", -1), ("members_max", 0), ("members_max", 1001)):
        with pytest.raises(InvalidArgument, match=name):
            site.app.operations.timelines.read(job_id, **{name: value})


@HISTORIES
def test_a_workflow_shows_its_failed_steps_and_retries_them_together(tmp_path, has_history):
    with job_site(tmp_path, worker_task_history=has_history) as site:
        chunk = site.app.tasks[CHUNK]
        header = group(chunk.si("a.csv", number) for number in (1, 17, 117))
        result = chain(header, chunk.si("a.csv", 2)).delay()
        timeline = site.timeline(result.id, lambda it: len(it.kept_ids) == 2 and it.task.state == "FAILURE")

        assert (timeline.action, timeline.failure.task, timeline.failure.other_count) == ("retry", CHUNK, 1)
        assert {row.arguments for row in timeline.rows} == {"upload='a.csv', chunk=17", "upload='a.csv', chunk=117"}

        site.release("repaired")
        site.app.operations.failures.retry(timeline.kept_ids)
        assert site.timeline(result.id, lambda it: it.task.state == "SUCCESS").failure is None


def test_a_timeline_says_when_the_history_has_lost_the_runs_of_a_job(tmp_path):
    with job_site(tmp_path, worker_task_history=False) as site:
        job_id = site.start("order")
        site.timeline(job_id, lambda it: it.action == "send_event")
        assert site.worker.stop() == 0

        site.start_worker("-c", "1", "--task-history")
        site.start("count", 1)
        eventually(site.app.history.has_runs, WAIT_S)
        (note,) = site.app.operations.timelines.read(job_id).notes
        assert note.startswith("The task history has no run of this task")

        site.app.AsyncResult(job_id).notify("approved", True)
        (note,) = site.timeline(job_id, last_run_is("SUCCESS")).notes
        assert note.startswith("The task history has only the later runs of this task")


@HISTORIES
def test_the_hidden_arguments_of_a_member_are_not_shown(tmp_path, capsys, has_history):
    with job_site(tmp_path, worker_task_history=has_history, task_hidden_arguments=["upload"]) as site:
        job_id = site.start("import_file", "secret.csv", undo=True)
        timeline = site.timeline(job_id, lambda it: has_failed(it) and it.failure.task == CHUNK)
        assert timeline.failure.arguments == "upload='********', chunk=17"
        assert "secret" not in repr((timeline.failure, timeline.rows))


def test_members_show_no_hidden_key_of_a_value_and_no_hidden_item_of_a_chunk(tmp_path, capsys):
    with job_site(tmp_path, task_hidden_arguments=["password", "*_token"]) as site:
        job_id = site.start("log_in_all")
        timeline = site.timeline(job_id, lambda it: has_failed(it) and last_run_is("FAILURE")(it))

        assert timeline.failure.arguments == "contacts.tasks.log_in(user='bob', password='********')"
        assert [member.value for member in row_named(timeline, "first").members] == ["<hidden>"]
        for words in (["task", job_id], ["task", job_id, "--json"], ["why", job_id]):
            assert "secret-" not in printed(site, capsys, *words)[0]


@pytest.mark.parametrize(
    ("how", "steps", "later_steps"),
    [
        ("refunded", ["approved"], ["refund"]),
        ("wrapped", ["ship"], ["refund"]),
        ("returned", ["chunks"], ["refund"]),
        ("nested", ["file", "chunks"], ["undo"]),
    ],
)
def test_no_retry_is_proposed_for_a_workflow_that_has_undone_its_work(site, how, steps, later_steps):
    timeline = site.timeline(site.start("give_up", how), lambda it: has_failed(it) and last_run_is("FAILURE")(it))

    failure = timeline.failure
    assert (timeline.action, failure.remedy) == (None, "send_again")
    assert (failure.steps, failure.later_steps, timeline.notes) == (steps, later_steps, [])


def test_a_wait_that_has_timed_out_is_retried_from_that_wait(site, capsys):
    job_id = site.start("give_up", "timeout")
    timeline = site.timeline(job_id, has_failed)

    assert (timeline.action, timeline.failure.steps) == ("retry_from_step", ["approved"])
    assert printed(site, capsys, "why", job_id)[1].endswith(f"retry {job_id} --from approved\n")
