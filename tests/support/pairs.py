"""Eighteen features of a task, how a program declares each, and which pairs of them are refused.

A task can have several features at once, and every pair of them either works or raises an error. The reference page
``combinations.md`` has the table for users. This module has the same facts for the tests: the one that checks each cell
of that page, and those that draw tasks at random.

Most features are options of the decorator, which `task_options` returns. The other six are up to the test:

- `Feature.CALLED`: a durable task passes the task's signature to `durable.call`, with `call_options`.
- `Feature.COROUTINE`: the body is ``async def``.
- `Feature.BATCH`: the decorator is ``app.batch_task``, and the body takes a list of items.
- `Feature.REPLACE`: the body calls `replace` on its task.
- `Feature.SNOOZE`: the body returns the `snooze` of its task.
- `Feature.BUNDLE`: the call, or that of its durable caller, is sent in the block of a bundle.

Some features need something of the app. `Feature.ENCRYPTED` needs `encryption_settings`, `Feature.ATOMIC` needs a broker
in PostgreSQL or MySQL, and `Feature.ORDERED` needs a broker that keeps an order.
"""

from __future__ import annotations

import enum
import itertools
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from celeriac.exceptions import ImproperlyConfigured


class Feature(enum.Enum):
    """A feature of a task. The value is its name in the table of the reference."""

    DURABLE = "durable"
    CALLED = "called by a durable task"
    COROUTINE = "coroutine"
    UNIQUE = "unique"
    DEBOUNCED = "debounced"
    CONCURRENCY_LIMIT = "concurrency limit"
    RATE_LIMIT = "rate limit"
    ORDERED = "ordered"
    FAIR = "fair"
    BATCH = "batch"
    ATOMIC = "atomic"
    EARLY_ACK = "acks_late=False"
    EXPIRES = "expires"
    TIME_LIMIT = "time limit"
    REPLACE = "replace"
    ENCRYPTED = "encrypted"
    SNOOZE = "snooze"
    BUNDLE = "in a bundle"


ALL_PAIRS: tuple[tuple[Feature, Feature], ...] = tuple(itertools.combinations(Feature, 2))
"""All 153 pairs, each in the order of `Feature`."""
PAIRS = tuple(pair for pair in ALL_PAIRS if Feature.SNOOZE not in pair and Feature.BUNDLE not in pair)
"""The 120 pairs that are drawn at random. The drawn tasks do not snooze, and are in no bundle."""


@dataclass(frozen=True)
class Values:
    """The values of the options. The defaults suit a simulated clock, and a test in real time passes shorter ones."""

    key: str = "key"
    """The parameter of the task that `unique_by`, `debounce_by`, `ordered_by` and `fair_by` name."""
    then_by: str | None = None
    """The parameter by which a fair task has nested turns."""
    compared: str | None = None
    """Another parameter for `unique_by` and `debounce_by`, with which two calls can have one key and not be equal."""
    unique_for_s: float = 600
    debounce_s: float = 5
    max_concurrency: int = 1
    rate_limit: str = "1/s"
    batch_size: int = 2
    batch_wait_s: float = 1
    expires_s: float = 300
    """It has to be above `debounce_s`, or a debounced task that expires is refused."""
    time_limit_s: float = 30
    call_timeout_s: float = 3600
    """The ``timeout=`` of `durable.call`, where the called task needs one."""


def task_options(features: Iterable[Feature], values: Values) -> dict[str, Any]:
    """Return the keyword arguments of the decorator for a task with these features."""
    by_feature: Mapping[Feature, Mapping[str, Any]] = {
        Feature.DURABLE: {"durable": True},
        Feature.CALLED: {},
        Feature.COROUTINE: {},
        Feature.UNIQUE: {"unique_for": values.unique_for_s, "unique_by": values.compared or values.key},
        Feature.DEBOUNCED: {"debounce": values.debounce_s, "debounce_by": values.compared or values.key},
        Feature.CONCURRENCY_LIMIT: {"max_concurrency": values.max_concurrency},
        Feature.RATE_LIMIT: {"rate_limit": values.rate_limit},
        Feature.ORDERED: {"ordered_by": values.key},
        Feature.FAIR: {"fair_by": values.key, "then_by": values.then_by},
        Feature.BATCH: {"size": values.batch_size, "wait": values.batch_wait_s},
        Feature.ATOMIC: {"atomic": True},
        Feature.EARLY_ACK: {"acks_late": False},
        Feature.EXPIRES: {"expires": values.expires_s},
        Feature.TIME_LIMIT: {"time_limit": values.time_limit_s},
        Feature.REPLACE: {},
        Feature.SNOOZE: {},
        Feature.BUNDLE: {},
        Feature.ENCRYPTED: {"serializer": "encrypted"},
    }
    return {name: value for feature in features for name, value in by_feature[feature].items()}


def call_options(features: Collection[Feature], values: Values) -> dict[str, Any]:
    """Return the keyword arguments that `durable.call` needs for a task with these features."""
    return {"timeout": values.call_timeout_s} if Feature.EARLY_ACK in features else {}


def encryption_settings() -> dict[str, Any]:
    """Return the settings of an app in which some tasks are encrypted. The key is the same in every process."""
    return {
        "accept_content": ["json", "encrypted"],
        "encryption_keys": ["cGFpcnMtb2YtZmVhdHVyZXMtdGVzdC1rZXktMDAwMDA="],
    }


class Moment(enum.Enum):
    """When a pair is refused, from the earliest moment to the latest. No pair is refused only when it is sent."""

    DEFINITION = "definition"
    """The decorator raises the error."""
    CALL = "call"
    """`durable.call` sends nothing and fails the calling task, whose body cannot catch the error."""
    RUN = "run"
    """The task starts, and `replace` or `snooze` raises the error in its body."""


@dataclass(frozen=True)
class Refusal:
    """The error of a pair that is refused."""

    moment: Moment
    error: type[Exception]
    text: str
    """A part of the error's message that tells this refusal from the others."""
    advice: str
    """The part of the message that says what to write instead."""


def _at_definition(text: str, advice: str) -> Refusal:
    return Refusal(Moment.DEFINITION, ValueError, text, advice)


_SHARED_RUN = Refusal(Moment.CALL, TypeError, "is unique or debounced", "call a task without unique_for and debounce")
_NO_SNOOZE = Refusal(Moment.RUN, ImproperlyConfigured, "an atomic task or a batch task cannot snooze", "use retry()")

REFUSALS: Mapping[tuple[Feature, Feature], Refusal] = {
    (Feature.DURABLE, Feature.DEBOUNCED): _at_definition(
        "durable=True cannot go with debounce", "debounce a plain task that sends this one"
    ),
    (Feature.DURABLE, Feature.ORDERED): _at_definition(
        "durable=True cannot go with ordered_by", "use fair_by, or one task for each key"
    ),
    (Feature.DURABLE, Feature.BATCH): _at_definition(
        "durable: not an option of a batch task", "send the items from a durable task"
    ),
    (Feature.DURABLE, Feature.ATOMIC): _at_definition(
        "durable=True cannot go with atomic", "call an atomic task with durable.call"
    ),
    (Feature.DURABLE, Feature.EARLY_ACK): _at_definition(
        "durable=True cannot go with acks_late=False", "send it with durable.call"
    ),
    (Feature.DURABLE, Feature.SNOOZE): Refusal(
        Moment.RUN, ImproperlyConfigured, "a durable task cannot snooze", "use durable.sleep()"
    ),
    (Feature.BATCH, Feature.SNOOZE): _NO_SNOOZE,
    (Feature.ATOMIC, Feature.SNOOZE): _NO_SNOOZE,
    (Feature.CALLED, Feature.UNIQUE): _SHARED_RUN,
    (Feature.CALLED, Feature.DEBOUNCED): _SHARED_RUN,
    (Feature.COROUTINE, Feature.ATOMIC): _at_definition("atomic=True cannot go with async def", "use def"),
    (Feature.UNIQUE, Feature.DEBOUNCED): _at_definition(
        "debounce cannot be combined with unique_for", "keep unique_for to run the first"
    ),
    (Feature.DEBOUNCED, Feature.ORDERED): _at_definition(
        "ordered_by cannot be combined with debounce", "let a debounced task send the ordered one"
    ),
    (Feature.ORDERED, Feature.FAIR): _at_definition(
        "ordered_by cannot be combined with fair_by", "add limits=[Limit('name', max_concurrency=..."
    ),
    (Feature.ORDERED, Feature.EARLY_ACK): _at_definition(
        "ordered_by cannot be combined with acks_late=False", "remove acks_late"
    ),
    (Feature.BATCH, Feature.ATOMIC): _at_definition(
        "atomic: not an option of a batch task", "make the function idempotent"
    ),
    (Feature.BATCH, Feature.REPLACE): Refusal(
        Moment.RUN, ImproperlyConfigured, "a batch cannot call replace()", "chain the next task to each call"
    ),
    (Feature.ATOMIC, Feature.EARLY_ACK): _at_definition(
        "atomic=True cannot go with acks_late=False", "remove acks_late"
    ),
    (Feature.ATOMIC, Feature.REPLACE): Refusal(
        Moment.RUN, ImproperlyConfigured, "replace() cannot be committed", "call it in another task"
    ),
}
"""The pairs that are always refused, each in the order of `Feature`."""

CONDITIONS: Mapping[tuple[Feature, Feature], Refusal] = {
    (Feature.CALLED, Feature.EARLY_ACK): Refusal(
        Moment.CALL, TypeError, "has acks_late=False", "a durable.call that has a timeout="
    ),
    (Feature.CALLED, Feature.ENCRYPTED): Refusal(
        Moment.CALL, TypeError, "calls an encrypted task", "serializer='encrypted' too"
    ),
    (Feature.CALLED, Feature.REPLACE): Refusal(
        Moment.RUN, TypeError, "can replace itself only if it is durable", "return durable.call(name, signature)"
    ),
    (Feature.DEBOUNCED, Feature.EXPIRES): _at_definition("every call would expire within its debounce", "raise it"),
}
"""The pairs that are refused unless a condition is met, with their errors.

`call_options`, the default `Values` and an encrypted caller meet those conditions, except that of a replacement.
"""


def refusals_of(features: Collection[Feature]) -> list[Refusal]:
    """Return the refusals of which a task with these features gets one, or an empty list if it works.

    With more than two features, several pairs may be refused. Only those of the earliest moment are returned.
    """
    refusals = [refusal for pair, refusal in REFUSALS.items() if all(feature in features for feature in pair)]
    for moment in Moment:
        if earliest := [refusal for refusal in refusals if refusal.moment is moment]:
            return earliest
    return []
