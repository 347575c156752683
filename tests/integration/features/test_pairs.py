"""Every pair of features works or is refused, as the table in the reference says.

The tests take their cases from the page, so a cell that is changed there is checked against the code as it then reads.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, suppress
from dataclasses import replace

import pytest

from celeriac import Celeriac, Limit, Task, durable
from support.pair_trials import (
    EFFECTS,
    SECRET,
    VALUES,
    Trial,
    open_trial,
    outcome,
    share_of_a_paying_key,
    upload_behind_a_flood,
)
from support.pairs import ALL_PAIRS, CONDITIONS, REFUSALS, Feature, Moment, Refusal, Values, task_options
from support.paths import ROOT

pytestmark = pytest.mark.slow

PAGE = (ROOT / "docs/reference/combinations.md").read_text(encoding="utf-8")

Pair = tuple[Feature, Feature]
OpenTrial = Callable[..., AbstractContextManager[Trial]]


def _rows_under(heading: str) -> list[list[str]]:
    """Return the cells of the table in a section of the page, without its heading and without markup."""
    section = PAGE.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    lines = [line for line in section.splitlines() if line.startswith("|")]
    return [[re.sub(r"[`*]", "", cell).strip() for cell in line.split("|")[1:-1]] for line in lines[2:]]


def _read_cells() -> dict[Pair, str]:
    """Return ``yes``, ``if`` or ``no`` for each row and column. A row begins like ``4. unique``."""
    rows = _rows_under("All pairs")
    features = [Feature(row[0].partition(". ")[2]) for row in rows]
    return {
        (feature, other): cell
        for feature, row in zip(features, rows, strict=True)
        for other, cell in zip(features, row[1:], strict=True)
        if other is not feature
    }


def _pair_in(text: str) -> Pair:
    """Return the pair for a text such as ``ordered + fair``."""
    first, second = text.split(" + ")
    return Feature(first), Feature(second)


def _id_of(pair: Pair) -> str:
    return "-".join(feature.name.lower() for feature in pair)


CELLS = _read_cells()
REFUSED = [pair for pair in ALL_PAIRS if CELLS[pair] == "no"]
WORKING = [pair for pair, cell in CELLS.items() if cell != "no"]
"""Each pair is here twice, once for the effect of each of its features."""


@pytest.fixture(scope="module")
def database_url(postgres_server) -> str:
    return postgres_server.new_database()


@pytest.fixture
def trial_with(request: pytest.FixtureRequest) -> OpenTrial:
    """A function that opens a trial. Only that of an atomic task needs a database server."""

    def open_with(features: Collection[Feature], values: Values = VALUES) -> AbstractContextManager[Trial]:
        broker_url = request.getfixturevalue("database_url") if Feature.ATOMIC in features else "memory://"
        return open_trial(features, broker_url, values)

    return open_with


def _assert_is_error_of(refusal: Refusal, error: object) -> None:
    assert type(error) is refusal.error
    assert refusal.text in str(error)
    assert refusal.advice in str(error)


# ---------------------------------------------------------------- the page


def test_the_table_has_every_pair_and_says_the_same_in_both_halves():
    assert len(ALL_PAIRS) == 153
    assert set(CELLS.values()) == {"yes", "if", "no"}
    assert [CELLS[second, first] for first, second in ALL_PAIRS] == [CELLS[pair] for pair in ALL_PAIRS]

    numbers = [row[0].partition(".")[0] for row in _rows_under("All pairs")]
    assert f"\n| | {' | '.join(numbers)} |\n" in PAGE


def test_the_page_gives_the_moment_and_the_error_of_each_refused_pair():
    stated = {_pair_in(pair): (Moment(when), error) for pair, when, error, *_ in _rows_under("Refused pairs")}
    assert stated == {pair: (refusal.moment, refusal.error.__name__) for pair, refusal in REFUSALS.items()}
    assert set(stated) == set(REFUSED)


def test_the_page_states_the_condition_of_each_pair_that_has_one():
    stated = {_pair_in(row[0]) for row in _rows_under("Pairs with a condition")}
    assert stated == {pair for pair in ALL_PAIRS if CELLS[pair] == "if"}
    assert stated >= set(CONDITIONS)


def test_celerys_own_options_are_not_refused_among_themselves():
    celerys = {Feature.RATE_LIMIT, Feature.EARLY_ACK, Feature.EXPIRES, Feature.TIME_LIMIT, Feature.REPLACE}
    assert {CELLS[pair] for pair in ALL_PAIRS if celerys.issuperset(pair)} == {"yes"}


# ---------------------------------------------------------------- pairs that work


@pytest.mark.parametrize("pair", WORKING, ids=_id_of)
def test_a_feature_has_its_effect_beside_another(trial_with: OpenTrial, pair: Pair):
    feature, other = pair
    effect = EFFECTS[feature]
    with trial_with({feature, other}, effect.values) as trial:
        assert effect.observe(trial) == effect.expected

    # The observation proves something only if the other feature, or the sandbox, does not cause it alone.
    with trial_with({other}, effect.values) as trial:
        assert effect.observe(trial) != effect.expected


# ---------------------------------------------------------------- weights and nested turns


BESIDE_FAIR = [Feature.FAIR, *(other for feature, other in WORKING if feature is Feature.FAIR)]


@pytest.mark.parametrize("other", BESIDE_FAIR, ids=str)
def test_a_weight_has_its_effect_beside_every_feature_that_goes_with_fair(trial_with: OpenTrial, other: Feature):
    for weight in (3, 1):
        with trial_with({Feature.FAIR, other}, replace(VALUES, expires_s=3000)) as trial:
            trial.app.operations.queues.set_weight("item.key=paid", weight)
            assert share_of_a_paying_key(trial) == (weight > 1, [*range(1, 41)])


@pytest.mark.parametrize("other", BESIDE_FAIR, ids=str)
def test_nested_turns_have_their_effect_beside_every_feature_that_goes_with_fair(trial_with: OpenTrial, other: Feature):
    for then_by in ("item.upload", None):
        with trial_with({Feature.FAIR, other}, replace(VALUES, then_by=then_by)) as trial:
            assert upload_behind_a_flood(trial) == (then_by is not None, [*range(1, 21)])


@pytest.mark.parametrize("feature", BESIDE_FAIR, ids=str)
def test_a_feature_has_its_effect_beside_weights_and_nested_turns(trial_with: OpenTrial, feature: Feature):
    effect = EFFECTS[feature]
    with trial_with({Feature.FAIR, feature}, replace(effect.values, then_by="item.upload")) as trial:
        for key in ("a", "flood", '"key 1"'):
            trial.app.operations.queues.set_weight(f"item.key={key}", 2)
        assert effect.observe(trial) == effect.expected


# ---------------------------------------------------------------- pairs that are refused


_KINDS_OF_BATCH = [(Feature.DURABLE, Feature.BATCH), (Feature.BATCH, Feature.ATOMIC)]


def _refused_at(moment: Moment) -> list[Pair]:
    return [pair for pair, refusal in REFUSALS.items() if refusal.moment is moment]


@pytest.mark.parametrize("pair", _refused_at(Moment.DEFINITION), ids=_id_of)
def test_a_pair_is_refused_at_the_definition(pair: Pair):
    with Celeriac("pairs", set_as_current=False) as app, pytest.raises(REFUSALS[pair].error) as raised:
        Trial(app, pair, VALUES)
    _assert_is_error_of(REFUSALS[pair], raised.value)


@pytest.mark.parametrize("pair", _refused_at(Moment.CALL), ids=_id_of)
def test_a_pair_is_refused_at_the_call(trial_with: OpenTrial, pair: Pair):
    with trial_with(pair) as trial:

        @trial.app.task(durable=True, shared=False)
        def careless_caller():
            with suppress(TypeError):  # the refusal fails the task all the same
                durable.call("subject", trial.subject.s({"number": 1, "key": "a", "subject": "a"}))

        result = careless_caller.delay()
        trial.settle()

        _assert_is_error_of(REFUSALS[pair], result.result)
        trial.sandbox.assert_not_sent(trial.subject)


@pytest.mark.parametrize("pair", _refused_at(Moment.RUN), ids=_id_of)
def test_a_pair_is_refused_in_the_run(trial_with: OpenTrial, pair: Pair):
    with trial_with(pair) as trial:
        result = trial.send(1)
        trial.settle()

        _assert_is_error_of(REFUSALS[pair], result.result)
        assert trial.worked_on() == ([] if Feature.SNOOZE in pair else [1])  # it snoozes before its work
        trial.sandbox.assert_not_sent(trial.successor)


@pytest.mark.parametrize("pair", _KINDS_OF_BATCH, ids=_id_of)
def test_a_batch_task_is_refused_an_option_of_its_base_class(pair: Pair):
    base = type("Base", (Task,), task_options(set(pair) - {Feature.BATCH}, VALUES))
    with Celeriac("pairs", set_as_current=False) as app, pytest.raises(ValueError, match="task store") as raised:
        app.batch_task(name="store", size=2, wait=1, base=base, shared=False)(lambda items: items)
    _assert_is_error_of(REFUSALS[pair], raised.value)


@pytest.mark.parametrize("pair", _KINDS_OF_BATCH, ids=_id_of)
def test_a_batch_task_is_refused_an_annotated_option_at_its_first_call(pair: Pair):
    annotations = {"store": task_options(set(pair) - {Feature.BATCH}, VALUES)}
    with Celeriac("pairs", broker="memory://", set_as_current=False, task_annotations=annotations) as app:
        store = app.batch_task(name="store", size=2, wait=1, shared=False)(lambda items: items)
        with pytest.raises(ValueError, match="task store") as raised:
            store.delay(1)
    _assert_is_error_of(REFUSALS[pair], raised.value)


# ---------------------------------------------------------------- conditions that are not met
# That of `acks_late=False` in a bundle needs a killed worker, and is in bundles/test_workers.py.


def test_a_call_of_an_at_most_once_task_is_refused_without_a_timeout(trial_with: OpenTrial):
    pair = (Feature.CALLED, Feature.EARLY_ACK)
    with trial_with(pair) as trial:
        trial.call_options = {}
        result = trial.send(1)
        trial.settle()

        _assert_is_error_of(CONDITIONS[pair], result.result)
        trial.sandbox.assert_not_sent(trial.subject)


def test_a_call_of_an_encrypted_task_is_refused_unless_its_caller_is_encrypted(trial_with: OpenTrial):
    pair = (Feature.CALLED, Feature.ENCRYPTED)
    with trial_with(pair) as trial:
        trial.caller.serializer = "json"
        result = trial.send(1, key=SECRET)
        trial.settle()

        _assert_is_error_of(CONDITIONS[pair], result.result)
        trial.sandbox.assert_not_sent(trial.subject)
        assert SECRET not in trial.stored()


def test_a_called_task_is_refused_a_replacement_that_is_not_durable(trial_with: OpenTrial):
    pair = (Feature.CALLED, Feature.REPLACE)
    with trial_with(pair) as trial:
        trial.successor = trial.app.task(name="plain", shared=False)(lambda value: value)
        result = trial.send(1)
        trial.settle()

        _assert_is_error_of(CONDITIONS[pair], result.result)
        trial.sandbox.assert_not_sent(trial.successor)


@pytest.mark.parametrize("is_in_block", [False, True])
def test_a_durable_task_replaces_itself_only_outside_its_blocks(trial_with: OpenTrial, is_in_block: bool):
    with trial_with(()) as trial:

        @trial.app.task(bind=True, durable=True, shared=False)
        def hand_over(self):
            with durable.undo("work", trial.subject.s({"number": 1, "key": "a"})):
                durable.step("work", int)
                if is_in_block:
                    return self.replace(trial.successor.s({"number": 2}))
            return self.replace(trial.successor.s({"number": 2}))

        result = hand_over.delay()
        trial.settle()

        assert outcome(result) == ("RuntimeError" if is_in_block else 2)
        assert trial.worked_on() == []


def test_an_expiry_within_the_debounce_is_refused(trial_with: OpenTrial):
    pair = (Feature.DEBOUNCED, Feature.EXPIRES)
    with Celeriac("pairs", set_as_current=False) as app, pytest.raises(ValueError, match="expires") as raised:
        Trial(app, pair, replace(VALUES, expires_s=VALUES.debounce_s))
    _assert_is_error_of(CONDITIONS[pair], raised.value)

    with trial_with({Feature.DEBOUNCED}) as trial, pytest.raises(ValueError, match="expires"):
        trial.subject.apply_async([{"subject": "a"}], expires=VALUES.debounce_s)


@pytest.mark.parametrize("feature", [Feature.CONCURRENCY_LIMIT, Feature.RATE_LIMIT, Feature.ORDERED], ids=str)
def test_a_limit_or_an_order_keeps_calls_in_separate_batches(trial_with: OpenTrial, feature: Feature):
    with trial_with({Feature.BATCH, feature}) as trial:
        results = [trial.send(1, "a"), trial.send(2, "a")]
        trial.settle()

        assert [work.batch_size for work in trial.works] == [1, 1]
        assert [*map(outcome, results)] == [1, 2]


@pytest.mark.parametrize(
    ("successor_key", "order"),
    [("account", ["first", "successor", "second"]), (None, ["first", "second", "successor"])],
)
def test_only_a_replacement_with_the_same_key_keeps_its_turn(trial_with: OpenTrial, successor_key, order):
    with trial_with(()) as trial:
        ended = []

        @trial.app.task(bind=True, shared=False, ordered_by=successor_key)
        def successor(self, account):
            if not self.request.retries:
                raise self.retry(countdown=60)
            ended.append("successor")

        @trial.app.task(bind=True, shared=False, ordered_by="account")
        def post(self, account, name):
            ended.append(name)
            return self.replace(successor.s(account)) if name == "first" else None

        post.delay(7, "first")
        post.delay(7, "second")
        trial.settle()
        assert ended == order


# ---------------------------------------------------------------- other conflicts


@pytest.mark.parametrize(
    ("feature", "options", "text"),
    [
        (Feature.FAIR, {"limit_by": "item"}, "fair_by cannot be combined with limit_by; declare the limit as"),
        (Feature.ORDERED, {"limit_by": "item"}, "ordered_by cannot be combined with limit_by; declare the limit as"),
        (Feature.ORDERED, {"then_by": "item"}, "then_by needs fair_by"),
        (Feature.ORDERED, {"priority": "high"}, "cannot be combined with priority: .*; remove priority"),
        (Feature.DURABLE, {"limits": [Limit("model", rate="9/s", cost="item")]}, "give it to the step"),
    ],
)
def test_a_further_option_of_the_task_is_refused(feature: Feature, options, text):
    with Celeriac("pairs", set_as_current=False) as app, pytest.raises(ValueError, match=text):
        app.task(shared=False, max_concurrency=1, **task_options({feature}, VALUES), **options)(lambda item: item)


@pytest.mark.parametrize(
    ("feature", "options", "text"),
    [
        (Feature.ORDERED, {"priority": "high"}, "leave out priority"),
        (Feature.ORDERED, {"countdown": 5}, "leave out countdown"),
        (Feature.DEBOUNCED, {"countdown": 5}, "countdown"),
        (Feature.DURABLE, {"order_key": "a"}, "order_key cannot go with durable=True.*; use fair_key"),
        (Feature.DEBOUNCED, {"order_key": "a"}, "order_key cannot be combined with debounce.*; let a debounced task"),
        (Feature.DEBOUNCED, {"order_key": "a", "task_id": "1"}, "order_key cannot be combined with debounce"),
        (Feature.FAIR, {"order_key": "a"}, "fair_by cannot be combined with order_key"),
    ],
)
def test_an_option_of_the_call_is_refused(trial_with: OpenTrial, feature: Feature, options, text):
    with trial_with({feature}) as trial:
        with pytest.raises(ValueError, match=text):
            trial.subject.apply_async([{"key": "a", "subject": "a"}], **options)
        trial.sandbox.assert_not_sent()
