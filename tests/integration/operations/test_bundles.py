"""Operators list bundles, act on them, and learn why one has not ended."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing

import pytest

from celeriac import Celeriac, Limit, durable
from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.ids import new_id
from celeriac._core.model.marks.bundles import NOTE_TASK
from celeriac._core.model.message import Ack, Bury, ErrorSummary, Settlement
from celeriac._features.bundles.ledger import KEEP_S
from celeriac._features.bundles.listing import Listing
from celeriac.cli import main
from celeriac.operations import InvalidArgument, NotFound
from celeriac.operations.bundles import search
from celeriac.testing import Sandbox, start_worker
from support.deploy import url_of
from support.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.slow, pytest.mark.one_store]


def make_app(url, **settings):
    app = Celeriac("mails", broker=url, set_as_current=False, **settings)
    app.task(name="send", shared=False)(lambda to: to)
    app.task(name="report", shared=False)(lambda counts: counts)
    app.task(name="approve", durable=True, shared=False)(lambda: durable.wait_for("approved"))
    app.task(name="delegate", durable=True, shared=False)(
        lambda: durable.call("send", app.tasks["send"].s("ann").set(queue="other"))
    )
    return app


@pytest.fixture(params=["sqlite", "redis", "postgres"])
def app(request, tmp_path) -> Iterator[Celeriac]:
    with make_app(url_of(request, request.param, tmp_path)) as app:
        yield app


@pytest.fixture
def sandbox() -> Iterator[Sandbox]:
    with make_app("memory://") as app, Sandbox(app) as sandbox:
        yield sandbox


def fill(app, name, count=2, *, keep_open=False, **options):
    with app.bundle(name, on_end=app.tasks["report"].s(), keep_open=keep_open):
        return [app.tasks["send"].apply_async([number], **options) for number in range(count)]


def names(app, **options):
    return [each.name for each in app.operations.bundles.list(**options).bundles]


def kinds(app, name):
    return [reason.kind for reason in app.operations.bundles.why(name)]


def sorted_keys(app):
    return app._celeriac.state_store.backend("a test").sorted


def stored_keys(app):
    return sorted_keys(app).scan_sorted((b"B", b"C"), 1000)


def settle_all(app, *, call, note):
    """Settle all messages as a worker that knows no bundles would."""
    with closing(app._celeriac.make_broker()) as broker:
        broker.open()
        while taken := broker.take(["celery"], 100, 0):
            broker.settle([Settlement(one.receipt, note if one.message.task == NOTE_TASK else call) for one in taken])


def await_end(app, name):
    with start_worker(app, perform_ping_check=False):
        eventually(lambda: app.operations.bundles.get(name).ended_at)
        (reason,) = app.operations.bundles.why(name)
        return app.AsyncResult(reason.task_id).get(WAIT_S)


# The list


def test_unfinished_bundles_come_first_and_pages_list_each_bundle_once(app):
    fill(app, "old", keep_open=True)
    for name in ("first", "second"):
        fill(app, name)
        await_end(app, name)
    fill(app, "new", 3)

    bundles = app.operations.bundles
    rows = [(each.name, each.state, each.waiting, each.succeeded) for each in bundles.list().bundles]
    assert rows == [("new", "closed", 3, 0), ("old", "open", 0, 2), ("second", "ended", 0, 2), ("first", "ended", 0, 2)]

    page = bundles.list(limit=3)
    assert [each.name for each in page.bundles] == ["new", "old", "second"]
    assert names(app, cursor=page.cursor) == ["first"]
    assert bundles.list(limit=4).cursor is None


def test_the_longest_name_is_listed(app):
    fill(app, "\N{PACKAGE}" * 200)
    assert names(app) == ["\N{PACKAGE}" * 200]


def test_no_bundle_is_created_unless_its_entry_is_stored(tmp_path):
    with make_app(f"sqlite:///{tmp_path}/store.db") as app:
        assert names(app) == []
        with closing(sqlite3.connect(tmp_path / "store.db", isolation_level=None)) as db:
            db.execute("create trigger refuse before insert on task_history begin select raise(abort, 'refused'); end")

        with pytest.raises(CeleriacError, match="refused"):
            fill(app, "campaign")
        with pytest.raises(NotFound):
            app.operations.bundles.get("campaign")


def test_an_entry_without_a_root_is_hidden_and_stays_while_its_sender_may_live(sandbox):
    app = sandbox.app
    Listing(app, KEEP_S).add(new_id(), "campaign")
    assert names(app) == []
    assert len(stored_keys(app)) == 1

    sandbox.advance(KEEP_S + 60)
    assert names(app) == []
    assert not stored_keys(app)


def test_a_sender_that_comes_after_a_killed_one_is_listed_once(sandbox):
    app = sandbox.app
    Listing(app, KEEP_S).add(new_id(), "campaign")
    fill(app, "campaign", keep_open=True)
    assert names(app) == ["campaign"]
    assert len(stored_keys(app)) == 1


def test_an_ended_bundle_whose_entry_was_not_moved_is_moved_by_a_listing(sandbox):
    app = sandbox.app
    fill(app, "open", keep_open=True)
    fill(app, "ended")
    sandbox.drain()
    moved_key, _ = stored_keys(app)
    sorted_keys(app).write_sorted({}, [moved_key])
    Listing(app, KEEP_S).add(app.operations.bundles.get("ended").id, "ended")

    assert names(app) == ["ended", "open"]
    assert names(app) == ["open", "ended"]


def test_entries_go_with_their_bundles_although_nobody_lists_them(sandbox):
    app = sandbox.app
    fill(app, "never closed", keep_open=True)
    fill(app, "expires")
    sandbox.drain()

    sandbox.advance(KEEP_S + 60)
    fill(app, "later")
    sandbox.drain()

    assert len(stored_keys(app)) == 2
    assert names(app) == ["never closed", "later"]


def test_apps_on_different_brokers_list_only_their_own_bundles(tmp_path):
    shared = {"state_backend": f"sqlite:///{tmp_path}/state.db"}
    with (
        make_app(f"sqlite:///{tmp_path}/a.db", **shared) as one,
        make_app(f"sqlite:///{tmp_path}/b.db", **shared) as two,
    ):
        fill(one, "campaign", 1)
        fill(two, "campaign", 2)
        for app, count in ((one, 1), (two, 2), (one, 1)):
            assert [each.waiting for each in app.operations.bundles.list().bundles] == [count]


def test_a_migration_keeps_the_list_the_counts_and_the_pause(tmp_path, redis_url):
    source = f"sqlite:///{tmp_path}/old.db"
    with make_app(source) as old:
        fill(old, "ended")
        await_end(old, "ended")
        fill(old, "paused", 3)
        old.operations.bundles.pause("paused")
        before = old.operations.bundles.list()
        assert main(["migrate", source, redis_url], app=old) == 0

    with make_app(redis_url) as new:
        assert new.operations.bundles.list() == before
        new.operations.bundles.resume("paused")
        assert await_end(new, "paused")["succeeded"] == 3


@pytest.mark.parametrize("options", [{"limit": 0}, {"limit": 1001}, {"limit": "5"}, {"cursor": "zz"}, {"cursor": "ff"}])
def test_a_wrong_limit_or_cursor_is_refused(sandbox, options):
    with pytest.raises(InvalidArgument, match=min(options)):
        sandbox.app.operations.bundles.list(**options)


# The actions


def test_each_action_says_whether_it_has_changed_the_bundle(app):
    bundles = app.operations.bundles
    fill(app, "campaign", keep_open=True)
    steps = [
        (bundles.pause, "paused"),
        (bundles.resume, "open"),
        (bundles.close, "closed"),
        (bundles.cancel, "cancelled"),
    ]
    for act, state in steps:
        assert [act("campaign"), act("campaign")] == [True, False]
        assert bundles.get("campaign").state == state

    assert await_end(app, "campaign")["cancelled"] == 2
    ended = bundles.get("campaign")
    assert not any(act("campaign") for act, _ in steps)
    assert bundles.get("campaign") == ended


@pytest.mark.parametrize("method", ["get", "why", "pause", "resume", "close", "cancel"])
def test_an_unknown_name_gets_the_nearest_one_and_creates_nothing(sandbox, method):
    fill(sandbox.app, "campaign-7", keep_open=True)
    with pytest.raises(NotFound, match="did you mean 'campaign-7'"):
        getattr(sandbox.app.operations.bundles, method)("campain-7")
    assert names(sandbox.app) == ["campaign-7"]


def test_a_name_that_no_bundle_can_have_is_not_found(app):
    for name in ("", "a\0b", "\ud800", "x" * 5000):
        with pytest.raises(NotFound):
            app.operations.bundles.get(name)


# Why a call waits


def test_a_call_names_its_bundle_and_the_pause_that_holds_it(app):
    (call,) = fill(app, "campaign", 1)
    tasks = app.operations.tasks
    assert tasks.describe(call.id).bundle == "campaign"
    assert tasks.describe(app.tasks["send"].delay(1).id).bundle is None

    app.operations.bundles.pause("campaign")
    reason = tasks.why(call.id)
    assert (reason.kind, reason.paused_bundle) == ("bundle_paused", "campaign")
    assert reason.text == "it is in the paused bundle 'campaign', and waits in queue 'celery'"


@pytest.mark.parametrize("paused", ["bundle", "task"])
def test_a_pause_comes_before_the_limit_of_a_claimed_call(tmp_path, paused):
    with make_app(f"sqlite:///{tmp_path}/store.db") as app, closing(app._celeriac.make_broker()) as broker:
        mail = app.task(name="mail", shared=False, fair_by="to", limits=[Limit("provider", rate="1/h")])(lambda to: to)
        with app.bundle("campaign"):
            call = mail.delay("ann")
        broker.open()
        assert call.id in [each.message.id for each in broker.take(["celery"], 10, 0)]

        with start_worker(app, perform_ping_check=False):
            mail.delay("bob").get(WAIT_S)
            assert app.operations.tasks.why(call.id).kind == "limited"

            if paused == "task":
                app.operations.queues.pause_task("mail")
            else:
                app.operations.bundles.pause("campaign")
            assert app.operations.tasks.why(call.id).kind == f"{paused}_paused"
            claimed = app.operations.bundles.why("campaign")[-1]

    assert "limit" not in claimed.text
    assert ("only set aside those that have not started" in claimed.text) == (paused == "bundle")


def test_a_task_that_a_durable_call_has_sent_names_the_paused_bundle_too(app):
    with app.bundle("campaign"):
        app.tasks["delegate"].delay()
    with start_worker(app, perform_ping_check=False):
        (called,) = eventually(lambda: app.operations.queues.peek("other"))

    app.operations.bundles.pause("campaign")
    assert app.operations.tasks.why(called.message.id).paused_bundle == "campaign"


# Why a bundle has not ended


def test_an_open_and_paused_bundle_has_both_reasons(app):
    fill(app, "campaign", keep_open=True)
    app.operations.bundles.pause("campaign")
    assert kinds(app, "campaign") == ["open", "paused"]


def test_waiting_calls_are_explained_for_each_queue(app):
    (mail,) = fill(app, "campaign", 1, keep_open=True, queue="mail")
    fill(app, "campaign", 2, countdown=3600)
    fill(app, "another", 5, queue="mail")

    delayed, ready = app.operations.bundles.why("campaign")
    assert (delayed.kind, delayed.queue) == ("calls", "celery")
    assert delayed.text.startswith("2 of its tasks are delayed in queue 'celery'.")
    assert (ready.kind, ready.queue, ready.task_id) == ("no_worker", "mail", mail.id)
    assert ready.text.startswith("1 of its tasks is waiting in queue 'mail'.")


def test_a_durable_task_that_waits_for_an_event_is_not_taken_for_lost(app):
    with app.bundle("campaign"):
        call = app.tasks["approve"].delay()
    with start_worker(app, perform_ping_check=False):
        eventually(lambda: app.operations.tasks.why(call.id).kind == "suspended")

    assert [(each.kind, each.task_id) for each in app.operations.bundles.why("campaign")] == [("calls", call.id)]


def test_a_cancelled_bundle_waits_for_a_claimed_call_and_not_for_the_others(app):
    fill(app, "campaign", 1, keep_open=True)
    first, _ = fill(app, "campaign", queue="mail")
    with closing(app._celeriac.make_broker()) as broker:
        broker.open()
        assert broker.take(["mail"], 1, 0)
        app.operations.bundles.cancel("campaign")
        cancelling, claimed, note = app.operations.bundles.why("campaign")

    assert (cancelling.kind, claimed.task_id) == ("cancelling", first.id)
    assert "are being discarded and will not start" in cancelling.text
    assert "only discard those that have not started" in claimed.text
    assert NOTE_TASK in note.text


def test_an_empty_bundle_waits_for_a_worker_to_end_it(app):
    fill(app, "campaign", 0)
    (reason,) = app.operations.bundles.why("campaign")
    assert (reason.kind, reason.queue) == ("no_worker", "celery")
    assert NOTE_TASK in reason.text


def test_calls_that_were_run_without_counting_are_missing_and_a_cancellation_ends_the_bundle(app):
    fill(app, "campaign")
    settle_all(app, call=Ack(), note=Ack())
    assert kinds(app, "campaign") == ["calls_missing"]

    app.operations.bundles.cancel("campaign")
    assert await_end(app, "campaign")["cancelled"] == 2


def test_an_old_worker_leaves_a_parked_note_and_missing_calls(app):
    fill(app, "campaign")
    settle_all(app, call=Ack(), note=Bury("unknown task", parked=True))
    assert kinds(app, "campaign") == ["parked", "calls_missing"]


def test_parked_calls_are_not_missing(app):
    fill(app, "campaign")
    settle_all(app, call=Bury("unknown task", parked=True), note=Ack())
    assert kinds(app, "campaign") == ["parked"]


def test_a_failed_note_is_named_and_its_retry_ends_the_bundle(app):
    fill(app, "campaign", 0)
    settle_all(
        app, call=Ack(), note=Bury("OSError: disk full", failed=True, error=ErrorSummary("OSError", "disk full"))
    )
    (reason,) = app.operations.bundles.why("campaign")
    assert reason.kind == "end_failed"
    assert "disk full" in reason.text

    assert main(["retry", reason.task_id], app=app) == 0
    assert await_end(app, "campaign")["waiting"] == 0


def test_closing_again_replaces_a_lost_note(app):
    fill(app, "campaign", 0)
    settle_all(app, call=Ack(), note=Ack())
    assert kinds(app, "campaign") == ["end_missing"]

    app.operations.bundles.close("campaign")
    assert await_end(app, "campaign")["waiting"] == 0


def test_a_bundle_whose_counts_are_lost_is_still_listed_and_can_be_cancelled(app):
    fill(app, "campaign")
    bundles = app.operations.bundles
    app._celeriac.state_store.open("a test").delete_many([f"bundle-page:{bundles.get('campaign').id}:0"])

    assert [each.has_lost_counts for each in bundles.list().bundles] == [True]
    assert kinds(app, "campaign") == ["counts_lost"]
    assert bundles.cancel("campaign", wait=False)
    assert bundles.get("campaign").cancelled == 2


def test_calls_are_not_called_missing_if_a_queue_was_read_only_in_part(app, monkeypatch):
    monkeypatch.setattr(search, "_MESSAGES_MAX", 3)
    fill(app, "campaign")
    settle_all(app, call=Ack(), note=Ack())
    for number in range(4):
        app.tasks["send"].apply_async([number], queue="long")

    reason = app.operations.bundles.why("campaign")[0]
    assert reason.kind == "not_searched"
    assert "'long'" in reason.text


def test_calls_behind_a_long_queue_are_found_in_their_lane(app, monkeypatch):
    monkeypatch.setattr(search, "_MESSAGES_MAX", 3)
    for number in range(10):
        app.tasks["send"].apply_async([number], priority="high")
    first, _ = fill(app, "campaign")

    (reason,) = app.operations.bundles.why("campaign")
    assert reason.task_id == first.id
    assert reason.text.startswith("Some of its tasks are waiting in queue 'celery'. The first is")


def test_on_rabbit_nothing_is_called_missing_and_a_cancellation_can_end_the_bundle_at_once(tmp_path, rabbit_url):
    with make_app(rabbit_url, result_backend=f"sqlite:///{tmp_path}/state.db") as app:
        (call,) = fill(app, "campaign", 1)
        assert kinds(app, "campaign") == ["not_searched", "no_worker"]

        app.operations.bundles.pause("campaign")
        assert kinds(app, "campaign") == ["paused"]
        reason = app.operations.tasks.why(call.id)
        assert reason.text.endswith("it may be in a paused bundle")
        assert reason.paused_tasks == ()

        assert app.operations.bundles.cancel("campaign", wait=False)
        assert await_end(app, "campaign")["cancelled"] == 1
        assert app.operations.bundles.get("campaign").ended_at <= time.time()
