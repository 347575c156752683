"""Observing, in a sandbox, whether a feature of a task has its effect.

A `Trial` is an app with one task, which has any set of the features in `support.pairs`. The task takes an *item*, which
tells its body what to do, such as to take a minute or to fail.

For each feature, `EFFECTS` has a function that sends some items and returns what it has observed, and the observation
that shows the feature's effect. These functions do not know which other features the task has. So the same function
shows that a feature works beside any other, and that its effect is gone when the feature is left out.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from dataclasses import dataclass, replace
from typing import Any

from celeriac import BundleCounts, Celeriac, durable
from celeriac.exceptions import NotFound
from celeriac.result import AsyncResult
from celeriac.testing import Sandbox
from support.pairs import Feature, Values, call_options, encryption_settings, task_options

VALUES = Values(key="item.key", compared="item.subject", unique_for_s=7200, rate_limit="6/m", call_timeout_s=7200)
"""A rate of one start in ten seconds keeps apart even the batches, which wait for a second."""

_QUEUE = "work"
_SUSPENSION_S = 400
"""How long a durable task sleeps after its step. That is beyond its expiry and its time limit, which must not count it."""
_SETTLE_S = 3000
"""The time after which every call has ended."""
SECRET = "4242-4242"

Item = dict[str, Any]


class Busy(Exception):
    """An error that the task retries."""


@dataclass
class Work:
    """One execution of the task's work for one item."""

    number: int
    began_at: float
    beside: int
    """The number of other items that were being worked on at that time, in other runs or in the same batch."""
    batch_size: int
    is_awaited: bool


class Trial:
    """An app whose task ``subject`` has the given features. Raises the error of a pair that cannot be defined."""

    sandbox: Sandbox

    def __init__(self, app: Celeriac, features: Collection[Feature], values: Values) -> None:
        self.app = app
        self.features = features
        self.call_options = call_options(features, values)
        self.works: list[Work] = []
        self.finished: list[int] = []
        """The numbers of the items whose work has returned, in that order."""
        self.receipts: list[int] = []
        """The numbers for which a task that the work has sent has run."""
        self.values_of_calls: dict[int, Any] = {}
        """What the durable caller has got for each number."""
        self.bundle_name = "first"
        """The bundle that `send` fills, if the task has that feature."""
        self.reports: list[BundleCounts] = []
        """What the `on_end` of the bundles has got."""
        self._items: dict[int, Item] = {}
        self._snoozed: list[Any] = []
        self._in_progress = 0

        def task(name: str, function: Callable[..., Any], **options: Any) -> Any:
            return app.task(name=name, shared=False, **options)(function)

        self._receipt = task("receipt", self._note_receipt)
        self._report = task("report", self._note_report)
        # A called task may be replaced only if both tasks are durable.
        condition = {"durable": True} if Feature.CALLED in features and Feature.REPLACE in features else {}
        self.successor = task("successor", lambda value: {**value, "replaced": True}, **condition)
        """The replacement of the task, which gets its value."""
        encryption = {"serializer": "encrypted"} if Feature.ENCRYPTED in features else {}
        self.caller = task("caller", self._call, durable=True, **encryption)

        declare = app.batch_task if Feature.BATCH in features else app.task
        retries = {"autoretry_for": (Busy,), "default_retry_delay": 60}
        options = task_options(features, values) | condition
        self.subject = declare(name="subject", shared=False, queue=_QUEUE, **retries, **options)(self._body())

    def _body(self) -> Callable[..., Any]:
        """Return the function of the task. That of a batch task gets a list as `item`."""
        is_durable = Feature.DURABLE in self.features

        def body(item):
            if self._must_snooze(item):
                return self.subject.snooze()
            if not is_durable:
                return self._end(self._work(item))
            value = durable.step("work", self._work, item)
            durable.sleep("rest", _SUSPENSION_S)
            return self._end(value)

        async def coroutine_body(item):
            if self._must_snooze(item):
                return self.subject.snooze()
            if not is_durable:
                return self._end(await self._awaited_work(item))
            value = await durable.astep("work", self._awaited_work, item)
            await durable.asleep("rest", _SUSPENSION_S)
            return self._end(value)

        return coroutine_body if Feature.COROUTINE in self.features else body

    def _must_snooze(self, given: Any) -> bool:
        """Return whether this is the first run for an item, in which a task with that feature snoozes."""
        if Feature.SNOOZE not in self.features or given in self._snoozed:
            return False
        self._snoozed.append(given)
        return True

    def _work(self, given: Any) -> Any:
        """Do what an item or a batch of items says, and return the value or the list of values."""
        with self._working(given, is_awaited=False) as takes_s:
            if takes_s:
                self.sandbox.advance(takes_s)
        return self._value_of(given)

    async def _awaited_work(self, given: Any) -> Any:
        with self._working(given, is_awaited=True) as takes_s:
            if takes_s:
                await self.sandbox.aadvance(takes_s)
        return self._value_of(given)

    @contextmanager
    def _working(self, given: Any, *, is_awaited: bool) -> Iterator[float]:
        """Record that the work is in progress during the block, which gets the seconds that it is to take."""
        items = given if Feature.BATCH in self.features else [given]
        now = self.sandbox.clock.monotonic()
        self._in_progress += len(items)
        self.works += [Work(item["number"], now, self._in_progress - 1, len(items), is_awaited) for item in items]
        try:
            yield sum(item.get("takes_s", 0) for item in items)
        finally:
            self._in_progress -= len(items)

    def _value_of(self, given: Any) -> Any:
        if Feature.BATCH in self.features:
            return [self._outcome_of(item) for item in given]

        value = self._outcome_of(given)
        if isinstance(value, Exception):
            raise value
        return value

    def _outcome_of(self, item: Item) -> Item | Exception:
        number = item["number"]
        is_first_attempt = self.worked_on().count(number) == 1
        if "sends" in item:
            self._receipt.delay(number)
        # The crash is requested only now, or it would hit an earlier delivery that merely puts off a debounced call.
        if "crashes_once" in item and is_first_attempt:
            self.sandbox.crash_at("after_body", self.subject)

        if "fails" in item:
            return LookupError(number)
        if "is_busy_once" in item and is_first_attempt:
            return Busy()

        self.finished.append(number)
        return {"number": number, "key": item["key"]}

    def _end(self, value: Any) -> Any:
        if Feature.REPLACE in self.features:
            return self.subject.replace(self.successor.s(value))
        return value

    def _note_receipt(self, number: int) -> None:
        self.receipts.append(number)

    def _note_report(self, counts: BundleCounts) -> None:
        self.reports.append(counts)

    def _call(self, number: int) -> Item:
        """The body of the durable caller. Neither its argument nor its value has the item's key."""
        value = durable.call("subject", self.subject.s(self._items[number]), **self.call_options)
        self.values_of_calls[number] = value
        return {"number": value["number"], "called": True}

    def send(self, number: int, key: str | None = None, subject: str | None = None, **orders: Any) -> AsyncResult[Any]:
        """Send an item, directly or through a durable task. By default it shares its key and subject with no other."""
        item = {"number": number, "key": key or f"key {number}", "subject": subject or f"subject {number}"}
        item |= {"upload": "usual", **orders}
        with self._block_of_a_send():
            if Feature.CALLED not in self.features:
                return self.subject.delay(item)

            self._items[number] = item
            return self.caller.delay(number)

    def _block_of_a_send(self) -> AbstractContextManager[object]:
        if Feature.BUNDLE not in self.features:
            return nullcontext()
        return self.app.bundle(self.bundle_name, on_end=self._report.s(), keep_open=True)

    @contextmanager
    def backlog(self) -> Iterator[None]:
        """Keep the task's calls in their queue until the block ends."""
        self.app.operations.queues.pause(_QUEUE)
        yield
        self.sandbox.drain()
        self.app.operations.queues.resume(_QUEUE)

    def settle(self) -> None:
        """Let all calls end."""
        self.sandbox.advance(_SETTLE_S)

    def worked_on(self) -> list[int]:
        """Return the item's number for each execution of the work, in the order of their starts."""
        return [work.number for work in self.works]

    def stored(self) -> str:
        """Return the text of every message that was sent, and of every row that is in the store now."""

        def read_rows(connection: Any) -> list[Any]:
            tables = connection.execute("select name from sqlite_master where type = 'table'").fetchall()
            return [connection.execute(f"select * from {table}").fetchall() for (table,) in tables]

        database = self.app._celeriac.state_store.backend("a test")._store.main
        return repr([database.write(read_rows), [sent.message for sent in self.sandbox.sent]])


@contextmanager
def open_trial(features: Collection[Feature], broker_url: str, values: Values = VALUES) -> Iterator[Trial]:
    """Define a task with these features and open its sandbox. Only an atomic task connects to `broker_url`."""
    with closing(Celeriac("pairs", broker=broker_url, set_as_current=False, **encryption_settings())) as app:
        trial = Trial(app, features, values)
        with Sandbox(app, concurrency=3) as trial.sandbox:
            yield trial


def outcome(result: AsyncResult[Any]) -> int | str:
    """Return the number in a call's value, or the name of its error, or the state of a call that has not ended."""
    if not result.ready():
        return result.state
    return result.result["number"] if result.successful() else type(result.result).__name__


# ---------------------------------------------------------------- the observations


def _crash_after_the_work(trial: Trial) -> object:
    result = trial.send(1, crashes_once=True)
    trial.settle()
    return trial.worked_on(), outcome(result)


def _value_and_error_of_calls(trial: Trial) -> object:
    succeeding = trial.send(1)
    failing = trial.send(2, fails=True)
    trial.settle()
    return sorted(trial.worked_on()), succeeding.result, outcome(failing)


def _runs_of_a_call(trial: Trial) -> object:
    result = trial.send(1)
    trial.settle()
    states = [run.state for run in trial.sandbox.ran if run.task == "subject"]
    retries = {sent.fields.retries for sent in trial.sandbox.sent_of("subject")}
    return states.count("SUSPENDED"), retries, trial.worked_on(), outcome(result)


def _kind_of_work(trial: Trial) -> object:
    result = trial.send(1)
    trial.settle()
    return [work.is_awaited for work in trial.works], outcome(result)


def _equal_calls(trial: Trial) -> object:
    first = trial.send(1, "a", "a")
    trial.sandbox.advance(0.5)
    results = [first, trial.send(2, "a", "a"), trial.send(3)]
    trial.settle()
    return sorted(trial.worked_on()), [*map(outcome, results)]


def _overlap_of_long_calls(trial: Trial) -> object:
    results = [trial.send(number, takes_s=12) for number in (1, 2)]
    trial.settle()
    return [work.beside for work in trial.works], [*map(outcome, results)]


def _pace_of_starts(trial: Trial) -> object:
    results = [trial.send(number) for number in (1, 2, 3)]
    trial.settle()
    gaps_s = [later.began_at - earlier.began_at for earlier, later in itertools.pairwise(trial.works)]
    return [round(gap_s) for gap_s in gaps_s], [*map(outcome, results)]


def _calls_behind_a_retry(trial: Trial) -> object:
    results = [trial.send(1, "a", is_busy_once=True), trial.send(2, "a"), trial.send(3, "b")]
    trial.settle()
    return trial.finished, [*map(outcome, results)]


def _call_behind_a_flood(trial: Trial) -> object:
    with trial.backlog():
        results = [trial.send(number, "flood") for number in range(1, 16)]
        results.append(trial.send(16, "other"))
    trial.settle()
    has_passed_the_flood = trial.worked_on().index(16) < 8
    return has_passed_the_flood, [*map(outcome, results)]


def share_of_a_paying_key(trial: Trial) -> object:
    """Observe whether the key ``paid`` gets at least two of three starts beside another."""
    with trial.backlog():
        results = [trial.send(number, "paid" if number % 2 else "free") for number in range(1, 41)]
    trial.settle()
    has_larger_share = sum(number % 2 for number in trial.worked_on()[:24]) >= 16
    return has_larger_share, [*map(outcome, results)]


def upload_behind_a_flood(trial: Trial) -> object:
    """Observe whether a call passes the earlier ones of its key, which have another ``upload``."""
    with trial.backlog():
        results = [trial.send(number, "a") for number in range(1, 20)]
        results.append(trial.send(20, "a", upload="small"))
    trial.settle()
    has_passed_the_flood = trial.worked_on().index(20) < 10
    return has_passed_the_flood, [*map(outcome, results)]


def _sizes_of_batches(trial: Trial) -> object:
    results = [trial.send(1), trial.send(2, fails=True)]
    trial.settle()
    return [work.batch_size for work in trial.works], [*map(outcome, results)]


def _sends_of_a_crash_and_a_failure(trial: Trial) -> object:
    crashing = trial.send(1, sends=True, crashes_once=True)
    trial.settle()

    failing = trial.send(2, sends=True, fails=True)
    trial.settle()
    return trial.receipts, [outcome(crashing), outcome(failing)]


def _call_in_a_long_backlog(trial: Trial) -> object:
    with trial.backlog():
        late = trial.send(1)
        trial.sandbox.advance(VALUES.expires_s + 1)
        in_time = trial.send(2)
    trial.settle()
    return trial.worked_on(), [outcome(late), outcome(in_time)]


def _long_and_short_call(trial: Trial) -> object:
    long = trial.send(1, takes_s=VALUES.time_limit_s * 2)
    trial.settle()

    short = trial.send(2, takes_s=VALUES.time_limit_s / 2)
    trial.settle()
    return trial.finished, [outcome(long), outcome(short)]


def _value_of_a_call(trial: Trial) -> object:
    result = trial.send(1)
    trial.settle()
    return trial.worked_on(), trial.values_of_calls.get(1, result.result)


def _paused_and_cancelled_bundle(trial: Trial) -> object:
    results = [trial.send(1, is_busy_once=True), trial.send(2, fails=True)]
    first = trial.app.bundle(trial.bundle_name)
    try:
        first.pause()
    except NotFound:
        return "no bundle"

    first.close()
    trial.sandbox.advance(VALUES.expires_s / 3)
    during_the_pause = trial.worked_on(), len(trial.reports)
    first.resume()
    trial.settle()

    trial.bundle_name = "second"
    results.append(trial.send(3))
    trial.app.bundle(trial.bundle_name).cancel()
    trial.settle()
    return during_the_pause, sorted(trial.worked_on()), [*map(outcome, results)], trial.reports


def _secret_in_the_store(trial: Trial) -> object:
    result = trial.send(1, SECRET, SECRET)
    was_readable = SECRET in trial.stored()

    # Some values are stored only while the call waits for a limit, for its batch or for the end of its sleep.
    for seconds in (0, 3, 10, _SETTLE_S):
        trial.sandbox.advance(seconds)
        was_readable = was_readable or SECRET in trial.stored()
    return was_readable, outcome(result)


@dataclass(frozen=True)
class Effect:
    """How the effect of a feature is observed."""

    observe: Callable[[Trial], object]
    expected: object
    """What `observe` returns if the task has the feature."""
    values: Values = VALUES


EFFECTS: Mapping[Feature, Effect] = {
    Feature.DURABLE: Effect(_crash_after_the_work, ([1], 1)),
    Feature.CALLED: Effect(_value_and_error_of_calls, ([1, 2], {"number": 1, "called": True}, "LookupError")),
    Feature.COROUTINE: Effect(_kind_of_work, ([True], 1)),
    Feature.UNIQUE: Effect(_equal_calls, ([1, 3], [1, 1, 3])),
    Feature.DEBOUNCED: Effect(_equal_calls, ([2, 3], ["TaskRevokedError", 2, 3])),
    Feature.CONCURRENCY_LIMIT: Effect(_overlap_of_long_calls, ([0, 0], [1, 2])),
    Feature.RATE_LIMIT: Effect(_pace_of_starts, ([10, 10], [1, 2, 3])),
    Feature.ORDERED: Effect(_calls_behind_a_retry, ([3, 1, 2], [1, 2, 3])),
    Feature.FAIR: Effect(_call_behind_a_flood, (True, [*range(1, 17)])),
    # Limits count calls, so a batch of two needs two places, and has to wait for the second start.
    Feature.BATCH: Effect(
        _sizes_of_batches, ([2, 2], [1, "LookupError"]), replace(VALUES, max_concurrency=2, batch_wait_s=15)
    ),
    Feature.ATOMIC: Effect(_sends_of_a_crash_and_a_failure, ([1], [1, "LookupError"])),
    Feature.EARLY_ACK: Effect(_crash_after_the_work, ([1], "WorkerLostError")),
    Feature.EXPIRES: Effect(_call_in_a_long_backlog, ([2], ["TaskRevokedError", 2])),
    Feature.TIME_LIMIT: Effect(_long_and_short_call, ([2], ["TimeLimitExceeded", 2])),
    Feature.REPLACE: Effect(_value_of_a_call, ([1], {"number": 1, "key": "key 1", "replaced": True})),
    Feature.ENCRYPTED: Effect(_secret_in_the_store, (False, 1)),
    Feature.SNOOZE: Effect(_runs_of_a_call, (1, {0}, [1], 1)),
    Feature.BUNDLE: Effect(
        _paused_and_cancelled_bundle,
        (
            ([], 0),
            [1, 1, 2],
            [1, "LookupError", "TaskRevokedError"],
            [
                BundleCounts(waiting=0, succeeded=1, failed=1, cancelled=0),
                BundleCounts(waiting=0, succeeded=0, failed=0, cancelled=1),
            ],
        ),
    ),
}
