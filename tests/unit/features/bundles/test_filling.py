"""What joins a bundle, and when a bundle is closed."""

import asyncio
import contextvars
import threading
from contextlib import suppress
from datetime import datetime, timezone

import pytest
import sqlalchemy as sa

from celeriac import Celeriac, chord, durable, group
from celeriac._core.wire.serialization.registry import enable_insecure_serializers, unregister
from celeriac.exceptions import BrokerRejected, BundleClosed, EncodeError, ImproperlyConfigured
from celeriac.operations import NotFound
from celeriac.testing import Sandbox
from support.campaigns import Mailer, counts, in_sandbox, logged_actions
from support.signers import make_signer

DAY_S = 86400

WAYS = {
    "delay": (1, lambda m: m.send.delay(1)),
    "apply_async": (1, lambda m: m.send.apply_async((1,), priority=3, task_id="chosen", headers={"a": 1})),
    "delay_many": (3, lambda m: m.send.delay_many([(1,), (2,), (3,)])),
    "adelay": (1, lambda m: asyncio.run(m.send.adelay(1))),
    "signature": (1, lambda m: m.send.s(1).delay()),
    "send_task": (1, lambda m: m.app.send_task("send", (1,))),
    "chain": (1, lambda m: (m.send.s(1) | m.send.s()).delay()),
    "group": (2, lambda m: group(m.send.s(1), m.send.s(2)).delay()),
    "chord": (2, lambda m: chord([m.send.s(1), m.send.s(2)], m.send.s()).delay()),
    "streamed chord": (2, lambda m: chord((m.send.s(n) for n in range(2)), m.send.s()).delay()),
    "map": (1, lambda m: m.send.map([1, 2]).delay()),
    "chunks": (2, lambda m: m.send.chunks([(1,), (2,), (3,)], 2).apply_async()),
}


@pytest.mark.parametrize("way", WAYS)
def test_every_way_of_sending_fills_a_bundle(mailer, way):
    count, send = WAYS[way]
    with mailer.bundle() as bundle:
        send(mailer)
    assert bundle.counts() == counts(waiting=count)

    mailer.sandbox.drain()
    assert mailer.reports == [counts(succeeded=count)]
    assert mailer.sent_at_end == [len(mailer.sent)]
    assert bundle.state == "ended"


@pytest.mark.slow
@pytest.mark.parametrize("way", ["delay", "chain", "chord"])
@pytest.mark.parametrize("form", ["signed", "encrypted", "protocol 1"])
def test_calls_in_other_formats_are_counted_and_cancelled(request, tmp_path, form, way):
    fernet = pytest.importorskip("cryptography.fernet")
    if form == "signed":
        mailer = Mailer(**make_signer(tmp_path, "mailer").settings())
        mailer.app.setup_security()
        request.addfinalizer(enable_insecure_serializers)
        request.addfinalizer(lambda: unregister("auth"))
    elif form == "encrypted":
        mailer = Mailer(
            task_serializer="encrypted", accept_content=["encrypted"], encryption_keys=[fernet.Fernet.generate_key()]
        )
    else:
        mailer = Mailer(task_protocol=1)

    count, send = WAYS[way]
    with in_sandbox(mailer):
        with mailer.bundle("cancelled") as bundle:
            send(mailer)
        bundle.cancel()
        mailer.sandbox.drain()
        assert not mailer.sent

        with mailer.bundle():
            send(mailer)
        mailer.sandbox.drain()
    assert mailer.reports == [counts(cancelled=count), counts(succeeded=count)]


def test_an_empty_bundle_ends(mailer):
    with mailer.bundle():
        pass
    mailer.sandbox.drain()
    assert mailer.reports == [counts()]


def test_an_empty_bundle_ends_without_a_worker_on_the_default_queue():
    mailer = Mailer(task_routes={"report": {"queue": "reports"}})
    with mailer.app, Sandbox(mailer.app, queues=["reports"]) as sandbox:
        with mailer.bundle():
            pass
        sandbox.drain()
    assert mailer.reports == [counts()]


def test_an_open_bundle_does_not_end_between_its_blocks_and_keeps_its_first_on_end(mailer):
    with mailer.bundle(keep_open=True):
        mailer.send.delay(1)
    mailer.sandbox.drain()
    with mailer.app.bundle("campaign", on_end=mailer.fail.s(), keep_open=True) as bundle:
        mailer.send.delay(2)
    mailer.sandbox.drain()
    assert (bundle.state, mailer.reports) == ("open", [])

    bundle.close()
    bundle.close()
    mailer.sandbox.drain()
    assert mailer.reports == [counts(succeeded=2)]


def test_a_block_that_raises_has_sent_its_calls_and_leaves_the_bundle_open(mailer):
    with suppress(KeyError), mailer.bundle():
        mailer.send.delay(1)
        raise KeyError
    mailer.sandbox.drain()
    bundle = mailer.app.bundle("campaign")
    assert (bundle.state, bundle.counts(), mailer.reports) == ("open", counts(succeeded=1), [])


@pytest.mark.parametrize(("state", "text"), [("closed", "keep_open"), ("ended", "has ended"), ("cancelled", "cancel")])
def test_a_second_block_is_refused_after_the_closing(mailer, state, text):
    with mailer.bundle() as bundle:
        mailer.send.delay(1)
    if state == "ended":
        mailer.sandbox.drain()
    elif state == "cancelled":
        bundle.cancel()

    assert bundle.state == state
    with pytest.raises(BundleClosed, match=text), mailer.bundle():
        pytest.fail("the block has begun")


def test_closing_inside_the_block_comes_after_its_calls(mailer):
    with mailer.bundle(keep_open=True) as bundle:
        mailer.send.delay(1)
        bundle.close()
    mailer.sandbox.drain()
    assert mailer.reports == [counts(succeeded=1)]


def test_a_block_whose_portion_has_failed_raises_at_its_end_although_the_error_was_caught(mailer):
    def fill():
        with mailer.bundle() as bundle:
            bundle.cancel()
            with pytest.raises(BundleClosed):
                mailer.send.delay_many([(1,)] * 1000)

    with pytest.raises(BundleClosed):
        fill()


def test_a_block_publishes_in_portions(mailer):
    with mailer.bundle() as bundle:
        for number in range(1100):
            mailer.send.delay(number)
        assert bundle.counts() == counts(waiting=1000)
    assert bundle.counts() == counts(waiting=1100)


def test_a_batch_inside_the_block_sends_nothing_if_it_raises(mailer):
    with mailer.bundle() as bundle:
        with mailer.app.batch():
            mailer.send.delay("kept")
        with suppress(KeyError), mailer.app.batch():
            mailer.send.delay_many([("dropped",)] * 1000)
            raise KeyError
        with pytest.raises(EncodeError):
            mailer.send.delay_many([("dropped",), (object(),)])
    mailer.sandbox.drain()
    assert (mailer.sent, bundle.counts()) == (["kept"], counts(succeeded=1))


def test_a_block_inside_a_batch_follows_that(mailer):
    with suppress(KeyError), mailer.app.batch():
        with mailer.bundle() as bundle:
            mailer.send.delay("dropped")
        raise KeyError
    assert (bundle.state, bundle.counts()) == ("open", counts())

    with mailer.app.batch():
        with bundle:
            mailer.send.delay("member")
        mailer.send.apply_async(("other",), countdown=60)
    assert (bundle.state, bundle.counts()) == ("closed", counts(waiting=1))
    mailer.sandbox.drain()
    assert (mailer.sent, mailer.reports) == (["member"], [counts(succeeded=1)])


def test_threads_with_the_context_of_the_block_fill_it(mailer):
    with mailer.bundle() as bundle:
        calls = [(1,)] * 600
        threads = [
            threading.Thread(target=contextvars.copy_context().run, args=(mailer.send.delay_many, calls))
            for _ in range(3)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    assert bundle.counts() == counts(waiting=1800)


def test_a_call_for_another_broker_and_a_nested_block_are_refused():
    other = Celeriac("other", broker="memory://elsewhere", set_as_current=False)
    app = Celeriac("own", broker="memory://own-bundles", set_as_current=False)
    with other, app, app.bundle("campaign"):
        with pytest.raises(BrokerRejected, match="outside the block"):
            app.send_task("send", connection=other.connection_for_write())
        with pytest.raises(BrokerRejected, match="only one"), app.bundle("inner"):
            pass


def test_an_app_without_a_state_store_is_refused_at_the_block():
    with Celeriac("bare", broker="memory://", state_backend="disabled", set_as_current=False) as app:
        bundle = app.bundle("campaign")
        with pytest.raises(ImproperlyConfigured, match=r"a bundle needs .* set state_backend"), bundle:
            pytest.fail("the block has begun")


def test_a_wrong_name_or_on_end_is_refused_at_once(mailer):
    for name in ("", "x" * 201, "two\nlines"):
        with pytest.raises(ValueError, match="1 to 200 printable"):
            mailer.app.bundle(name)
    with pytest.raises(TypeError, match="must be a signature"):
        mailer.app.bundle("campaign", on_end=mailer.report)
    with pytest.raises(TypeError, match="gets the counts as its first argument"):
        mailer.app.bundle("campaign", on_end=mailer.report.s(7))
    with pytest.raises(EncodeError, match="on_end"):
        mailer.app.bundle("campaign", on_end=mailer.fail.s(object()))
    with pytest.raises(NotFound, match="campaign"):
        mailer.app.bundle("campaign").counts()


def test_on_end_keeps_its_arguments_and_may_be_a_workflow(mailer):
    when = datetime(2030, 1, 1, tzinfo=timezone.utc)
    seen = []

    @mailer.task()
    def summarize(counts, when):
        seen.append(when)
        return counts

    with mailer.app.bundle("a name with spaces", on_end=summarize.s(when) | mailer.report.s()):
        mailer.send.delay(1)
    with mailer.app.bundle("immutable", on_end=mailer.send.si("alone")):
        pass
    mailer.sandbox.drain()
    assert (seen, mailer.reports, set(mailer.sent)) == ([when], [counts(succeeded=1)], {1, "alone"})


def test_a_bundle_is_kept_until_30_days_after_its_end_and_its_name_is_then_free(mailer):
    with mailer.bundle(keep_open=True) as bundle:
        mailer.send.delay(1)
    mailer.sandbox.advance(100 * DAY_S)
    bundle.close()
    mailer.sandbox.advance(29 * DAY_S)
    assert (bundle.state, bundle.counts()) == ("ended", counts(succeeded=1))

    mailer.sandbox.advance(3 * DAY_S)
    assert not list(mailer.app._celeriac.state_store.open("the test").scan("bundle-page:"))
    with mailer.bundle():
        mailer.fail.delay()
    mailer.sandbox.drain()
    assert mailer.reports == [counts(succeeded=1), counts(failed=1)]


# The bundle's own calls


def test_its_own_calls_add_to_a_closed_bundle_only_in_a_block(mailer):
    @mailer.task()
    def crawl(depth):
        if depth:
            with mailer.app.bundle("campaign"):
                crawl.delay_many([(depth - 1,)] * 2)
        mailer.send.apply_async(countdown=60)

    with mailer.bundle():
        crawl.apply_async((2,), link=mailer.send.si("link").set(countdown=60))
    mailer.sandbox.drain()
    assert (mailer.reports, mailer.sent) == ([counts(succeeded=7)], [])


def test_the_block_of_its_own_call_does_not_close_a_bundle(mailer):
    @mailer.task()
    def add_one():
        with mailer.app.bundle("campaign"):
            mailer.send.delay(1)

    with mailer.bundle(keep_open=True) as bundle:
        add_one.delay()
    mailer.sandbox.drain()
    assert (bundle.state, bundle.counts()) == ("open", counts(succeeded=2))


def test_a_durable_task_fills_a_bundle_only_in_a_step(mailer):
    def fill():
        with mailer.bundle():
            mailer.send.delay(1)

    @mailer.task(durable=True)
    def in_body():
        fill()

    @mailer.task(durable=True)
    def in_step():
        durable.step("fill", fill)
        durable.sleep("rest", 5)

    with pytest.raises(RuntimeError, match=r"into a durable\.step"):
        in_body.delay().get()
    in_step.delay().get()
    assert mailer.reports == [counts(succeeded=1)]


# Transactions


@pytest.fixture
def engine():
    engine = sa.create_engine("sqlite://")
    yield engine
    engine.dispose()


def test_a_rollback_leaves_an_open_bundle_without_the_calls(mailer, engine):
    with engine.connect() as connection:
        for value, end in (("dropped", connection.rollback), ("kept", connection.commit)):
            connection.begin()
            with mailer.app.batch(transaction=connection), mailer.bundle() as bundle:
                mailer.send.delay(value)
                mailer.send.apply_async((value,), transaction=connection)
            assert (bundle.state, bundle.counts()) == ("open", counts())
            end()
    mailer.sandbox.drain()
    assert (mailer.sent, mailer.reports) == (["kept"] * 2, [counts(succeeded=2)])


def test_a_transaction_inside_the_block_is_refused(mailer, engine):
    with engine.begin() as connection, mailer.bundle(), pytest.raises(BrokerRejected, match="begin it outside"):
        mailer.send.apply_async((1,), transaction=connection)


def test_calls_that_commit_after_the_end_run_and_count_with_a_warning(mailer, engine, caplog):
    with engine.begin() as connection:
        with mailer.app.batch(transaction=connection), mailer.bundle(keep_open=True):
            mailer.send.delay("late")
        bundle = mailer.app.bundle("campaign")
        bundle.close()
        mailer.sandbox.drain()
        assert not logged_actions(caplog)

    mailer.sandbox.drain()
    assert (mailer.reports, bundle.counts()) == ([counts()], counts(succeeded=1))
    assert logged_actions(caplog) == ["bundle_calls_late"]


def test_a_note_waits_for_committed_calls_whose_own_note_is_behind_it(mailer, engine):
    with engine.begin() as connection:
        with mailer.app.batch(transaction=connection), mailer.bundle(keep_open=True) as bundle:
            mailer.send.apply_async(countdown=60)
        bundle.close()
    mailer.sandbox.drain()
    assert (mailer.reports, bundle.counts()) == ([], counts(waiting=1))

    mailer.sandbox.advance(60)
    assert mailer.reports == [counts(succeeded=1)]


# Event loops


@pytest.mark.parametrize("is_in_batch", [False, True])
def test_nothing_reaches_a_store_from_the_event_loop(mailer, is_in_batch):
    threads = set()
    store = mailer.app._celeriac.state_store.open("the test")
    get_many = store.get_many
    store.get_many = lambda keys: threads.add(threading.current_thread()) or get_many(keys)

    async def fill():
        async with mailer.bundle(keep_open=True) as bundle:
            await asyncio.gather(mailer.send.adelay(1), mailer.send.s(2).aapply_async())
            mailer.send.delay_many([(3,)] * 1000)
            await mailer.send.adelay_many([(4,)] * 2)
            assert await bundle.acounts() == counts(waiting=0 if is_in_batch else 1004)
        return bundle

    async def use():
        if is_in_batch:
            async with mailer.app.batch():
                bundle = await fill()
        else:
            bundle = await fill()
        await bundle.apause()
        states = [await bundle.astate()]
        await bundle.aresume()
        await bundle.aclose()
        states.append(await bundle.astate())
        assert await bundle.acounts() == counts(waiting=1004)
        await bundle.acancel(wait=False)
        return [*states, await bundle.astate()]

    assert asyncio.run(use()) == ["paused", "closed", "cancelled"]
    assert threads
    assert threading.current_thread() not in threads
