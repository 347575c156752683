"""The checker of `support.shop` finds each kind of breach in a written history, and allows the listed limits.

A history is written as operations, one each second. ``a charge`` is work of the job ``a``, which may be followed by
``refused``, ``marked``, ``begins`` or ``ends``. ``a SUCCESS`` and ``a present`` are what a client sees, and ``a cancel undone`` is
a transaction that is rolled back. A state may be followed by the class of its error. ``a undo`` is the undo of the block
around all parts, and ``a undo:charge`` or ``a leave:charge`` names another block. Other words are the actions in `history.py`.
A job is sent first unless its send is written.
"""

from __future__ import annotations

import re

import pytest
from msgspec.structs import replace

from support.apps.promise_jobs import CALL_STEP, Entry, Job, undo_of
from support.paths import ROOT
from support.shop.checker import find_breaches, report
from support.shop.history import History
from support.shop.plans import CLIENT_ACTIONS

ORDER = Job("a", "order", parts=("charge",), timeout_s=3, is_interruptible=True, on_error="give up", blocks=("parts",))
FALLBACK = replace(ORDER, on_error="fallback", is_interruptible=False, blocks=())
LATER_FALLBACK = replace(ORDER, on_error="later fallback")
CHORD = Job("a", "export", parts=("one", "two"), shape="chord")
APPROVAL = Job("a", "approval", parts=("ship",), timeout_s=3)
EXPORT = Job("a", "export", parts=("one", "two"))
UNIQUE = replace(EXPORT, kind="unique_sync")
PERIODIC = replace(EXPORT, kind="sync", period_s=3)
DEPOSIT = Job("a", "deposit", parts=("read", "write"))
LIMITED_DEPOSIT = replace(DEPOSIT, rate_limited_parts=("write",))
SAVE = Job("a", "save", parts=("index",))
PLAIN_ORDER = Job("a", "order", parts=("charge",))
TIMED_ORDER = replace(PLAIN_ORDER, timeout_s=1)
CANCELLABLE = replace(PLAIN_ORDER, blocks=("parts",))
NESTED = replace(PLAIN_ORDER, blocks=("open", "parts"))
MEMBER = replace(PLAIN_ORDER, parts=("charge", "ship"), shape="steps", blocks=("charge", "ship"))
TIMED_MEMBER = replace(MEMBER, timeout_s=3)
NESTED_MEMBER = replace(MEMBER, blocks=("parts", "charge"))
LATE_BLOCK = replace(LIMITED_DEPOSIT, blocks=("write",), late_blocks=("write",))
BOOKING = Job("a", "booking", parts=("one", "two"), shape="gathered steps", on_error="fallback", blocks=("parts",))
LINKED = replace(PLAIN_ORDER, has_callbacks=True)
INVOICE = Job("a", "invoice", parts=("bill",), has_chosen_id=True)
ARCHIVE = Job("a", "archive", parts=("one", "two"), shape="unordered steps")
CALLED_CHAIN = replace(ORDER, shape="chain")
CALLED_UNIQUE = replace(PLAIN_ORDER, features=("called", "unique"))
FEATURED = Job("a", "featured", parts=("write",))
UNDEFINED = replace(FEATURED, features=("durable", "ordered"))
AT_MOST_ONCE = replace(FEATURED, features=("fair", "early_ack"))
EXPIRING = replace(FEATURED, features=("fair", "expires"))
TIME_LIMITED = replace(FEATURED, features=("fair", "time_limit"))

ERRORS = {
    "TypeError": "TypeError: it is unique or debounced, and not one task or a group of tasks",
    "ValueError": "ValueError: durable=True cannot go with ordered_by",
}

# The promise, the job, a history that breaks the promise, and a similar one that is allowed.
CASES = [
    (1, ORDER, "a wait, a charge, a timeout", "a wait, deploy, deploy, a charge, a timeout"),
    (1, ORDER, "a wait, a charge refused, a timeout", "a wait, a charge, kill, a timeout"),
    (1, APPROVAL, "a wait, a approve, a timeout", "a wait, deploy, deploy, a approve, a timeout"),
    (2, ORDER, "a charge begins, a cancel, a undo, a charge ends", "a charge begins, a cancel, a charge ends, a undo"),
    (2, ORDER, "a wait, a timeout, a catch, a undo, a charge", "a wait, a charge begins, a timeout, a catch, a undo"),
    (
        2,
        CHORD,
        "a cancel, a one begins, kill, a REVOKED, a one marked",
        "a cancel, a one, kill, a REVOKED, a one marked",
    ),
    (2, CHORD, "a one refused, kill, a FAILURE, a two", "a one refused, kill, a one marked, a FAILURE, a two"),
    (2, NESTED_MEMBER, "a charge, a cancel, a undo, a undo:charge", "a charge, a cancel, a undo:charge, a undo"),
    (2, NESTED, "a open, a cancel, a undo:open, a undo", "a open, a cancel, a undo, a undo:open"),
    (
        2,
        MEMBER,
        "a charge, a ship begins, a cancel, a undo:charge, a ship ends",
        "a charge, a ship begins, a cancel, a ship ends, a undo:charge",
    ),
    (
        2,
        BOOKING,
        "a one refused, a catch, a fallback, a undo, a two",
        "a one refused, a catch, a fallback, a two, a undo",
    ),
    (
        2,
        BOOKING,
        "a two begins, a one refused, a catch, a fallback, a two ends",
        "a two begins, a one refused, a catch, a two ends, a fallback",
    ),
    (2, CANCELLABLE, "a charge refused, a catch, a FAILURE, a undo", "a charge refused, a FAILURE, a cancel, a undo"),
    (
        2,
        ORDER,
        "a cancel, a charge begins, kill, a undo, a charge marked",
        "a cancel, a charge begins, kill, a charge marked, a undo",
    ),
    (2, FALLBACK, "delete, a fallback, a charge", "a wait, a timeout, a fallback, a charge"),
    (2, EXPORT, "a cancel, a one begins, a REVOKED, a one ends", "a terminate, a one begins, a REVOKED, a one ends"),
    (2, EXPORT, "delete, a FAILURE, a two", "delete, a REVOKED, a two"),
    (2, SAVE, "a index, failover, a SUCCESS, a one", "a index, failover, a SUCCESS, a index marked"),
    (
        2,
        DEPOSIT,
        "a read refused, failover, retry, a read refused, a FAILURE, a read",
        "a read refused, failover, retry, a read refused marked, a FAILURE, a read",
    ),
    (2, UNIQUE, "a one, b one, a two", "a one, a two, b one"),
    (2, UNIQUE, "a one refused, b one, a one", "a one refused, b one, retry, a one"),
    (2, PERIODIC, "a/1 one, a/2 one, a/1 two", "a/1 one, a/1 two, a/2 one"),
    (2, PERIODIC, "a/1 one begins, kill, a/1 one marked, a/2 one, a/1 two", "a/1 one, kill, a/2 one, a/1 one marked"),
    (3, EXPORT, "a cancel, a REVOKED, a FAILURE", "a cancel, a PENDING, a FAILURE"),
    (3, EXPORT, "a one refused, retry, a FAILURE, a PENDING", "a one refused, a FAILURE, retry, a PENDING"),
    (3, PLAIN_ORDER, "a charge, a SUCCESS, retry, a PENDING", "a charge, a SUCCESS, retry"),
    (
        3,
        PLAIN_ORDER,
        "a charge refused, a FAILURE, a resend, a PENDING",
        "a charge refused, a FAILURE, a cancel, a REVOKED",
    ),
    (
        3,
        PLAIN_ORDER,
        "a charge refused, a FAILURE, retry, a PENDING, a FAILURE, a PENDING",
        "a charge refused, a FAILURE, a resend, retry, a PENDING, a FAILURE, a PENDING",
    ),
    (3, INVOICE, "a bill refused, a FAILURE, a cancel, a REVOKED", "a bill refused, a FAILURE, a resend, a PENDING"),
    (4, DEPOSIT, "a read, deploy, b read, a write", "a read, kill, b read, a write"),
    (4, DEPOSIT, "a read begins, b read, a read ends", "a read refused, b read, retry, a read"),
    (4, DEPOSIT, "a read refused, b read, a read", "a read refused, a read, b read"),
    (4, DEPOSIT, "a read begins, kill, a read marked, b read, a write", "a announce, b read, a read"),
    (4, DEPOSIT, "failover, a read, b read, a write", "a read, failover, b read, a write"),
    (4, LIMITED_DEPOSIT, "a read, b read, a write", "a read, a write, b read"),
    (5, ORDER, "a charge refused, a charge, retry, a charge", "a charge refused, retry, a charge"),
    (
        5,
        ORDER,
        "a charge refused, a catch, a undo, retry, a charge",
        "a charge refused, a catch, a undo refused, retry, a undo",
    ),
    (
        5,
        NESTED_MEMBER,
        "a charge, a cancel, a undo, retry, a undo:charge",
        "a charge, a cancel, a undo:charge refused, a undo, retry, a undo:charge",
    ),
    (5, FALLBACK, "a charge refused, a fallback, retry, a charge", "a charge refused, a fallback, retry"),
    (
        5,
        INVOICE,
        "a resend, a bill, a SUCCESS, a retry, a bill",
        "a resend, a bill, a SUCCESS, expire, a retry, a bill",
    ),
    (
        5,
        TIMED_ORDER,
        "a wait, a timeout, a charge, a retry, a charge",
        "a wait, a timeout, a charge, a restart, a charge",
    ),
    (6, AT_MOST_ONCE, "a PENDING, deploy, rest", "a PENDING, kill, rest"),
    (6, TIME_LIMITED, "a write, a FAILURE", "a write begins, a FAILURE"),
    (6, ARCHIVE, "a one, a FAILURE KeyError", "a one, a FAILURE JournalMismatch"),
    (6, LINKED, "a charge, a SUCCESS", "a charge, a SUCCESS, a link"),
    (6, LINKED, "a charge refused, a FAILURE", "a charge refused, a FAILURE, a link_error"),
    (6, EXPORT, "a PENDING, rest", "a PENDING, a one, a two, a SUCCESS, rest"),
    (6, EXPORT, "a one, a SUCCESS", "a one, a two, a SUCCESS"),
    (6, EXPORT, "a one, a FAILURE", "a one refused, a FAILURE"),
    (6, PERIODIC, "a/1 one, calm", "a/1 one, calm, a/2 one"),
    (6, PERIODIC, "failover, a absent", "failover, a unschedule, a absent, calm"),
    (7, ORDER, "a charge, failover, a charge", "a charge, failover, a charge marked"),
    (7, ORDER, "a charge, deploy, failover, a charge marked", "a charge begins, deploy, failover, a charge marked"),
    (7, ORDER, "a charge, kill, a charge", "a charge, kill, a charge marked"),
    (7, ORDER, "a charge, deploy, kill, a charge marked", "a charge begins, deploy, kill, a charge marked"),
    (
        7,
        ORDER,
        "a charge begins, kill before commit, a charge ends, a charge marked",
        "a charge begins, kill, a charge ends, a charge marked",
    ),
    (7, CANCELLABLE, "a cancel, a undo, kill, a undo", "a cancel, a undo, kill, a undo marked"),
    (7, LINKED, "a link, a resend, a link", "a link, kill, a link"),
    (7, LINKED, "a link_error, a resend, a link_error", "a link_error, retry, a link_error"),
    (8, PLAIN_ORDER, "a charge refused, a FAILURE, discard, repair", "a charge refused, a FAILURE, delete, repair"),
    (
        8,
        TIMED_ORDER,
        "a wait, a timeout, a FAILURE, repair, a retry, a timeout",
        "a wait, a timeout, a FAILURE, repair, a restart, a timeout",
    ),
    (8, EXPORT, "a one, a two refused, a FAILURE, retry, a two, rest", "a one, a two refused, a FAILURE, rest"),
    (8, EXPORT, "a one refused, a FAILURE, repair", "a one refused, a FAILURE, discard, repair"),
    (9, EXPORT, "a cancel, deploy, a one", "a cancel, a one"),
    (9, EXPORT, "b cancel, a REVOKED", "a cancel, a REVOKED"),
    (9, EXPORT, "a cancel, failover, a one", "a cancel, failover, a one marked"),
    (9, PERIODIC, "a unschedule, failover, a present", "failover, a present"),
    (9, EXPIRING, "a REVOKED", f"{'deploy, ' * 8}a REVOKED"),
    (9, NESTED, "a cancel, deploy, a open", "a cancel, a open"),
    (9, replace(ORDER, on_error="cancel"), "a charge refused, a REVOKED", "a charge refused, a catch, a REVOKED"),
    (10, MEMBER, "a charge, b cancel, a undo:charge", "a charge, a cancel, a undo:charge"),
    (10, CANCELLABLE, "a charge refused, a undo", "a charge refused, a cancel, a undo"),
    (10, TIMED_MEMBER, "a wait, a charge, a undo:charge", "a wait, a charge, deploy, a undo:charge"),
    (10, CANCELLABLE, "a charge, a cancel, a REVOKED", "a charge refused, a cancel, a REVOKED"),
    (
        10,
        PLAIN_ORDER,
        "a charge refused, a FAILURE, a cancel, rest",
        "a charge refused, a FAILURE, a cancel, a REVOKED, rest",
    ),
    (
        10,
        NESTED_MEMBER,
        "a charge, a cancel, a undo, a REVOKED",
        "a charge, a leave:charge, a cancel, a undo, a REVOKED",
    ),
    (10, CANCELLABLE, "a charge, a leave:parts, a cancel, a undo", "a charge, a leave:parts, a cancel, a REVOKED"),
    (10, MEMBER, "a charge, a cancel, a undo:ship", "a charge, kill, a cancel, a undo:ship"),
    (
        10,
        MEMBER,
        "a charge, a cancel, a undo:charge refused, a REVOKED, repair",
        "a charge, a cancel, a undo:charge refused, a REVOKED, discard, repair",
    ),
    (10, LATE_BLOCK, "a write, a cancel, a REVOKED", "a write, kill, a cancel, a REVOKED"),
    (
        10,
        LATER_FALLBACK,
        "a wait, deploy, deploy, a charge, a timeout, a catch, a fallback, a undo",
        "a wait, deploy, deploy, a charge, a timeout, a catch, a undo, a fallback",
    ),
    (
        10,
        ORDER,
        "a wait, deploy, deploy, a charge, a timeout, a catch, a FAILURE, repair",
        "a wait, deploy, deploy, a charge, a timeout, a catch, a undo, a FAILURE, repair",
    ),
    (10, ORDER, "a charge, a cancel, a REVOKED", "a charge, a terminate, a REVOKED"),
    (11, SAVE, "b PENDING", "b index"),
    (11, SAVE, "b PENDING", "b cancel"),
    (11, SAVE, "a send", "a send undone"),
    (12, EXPORT, "a send undone, a one", "a send undone"),
    (12, EXPORT, "a one, a send", "a send, a one"),
    (12, PERIODIC, "a send undone, a/1 one", "a send undone, calm"),
    (12, PERIODIC, "a send undone, a present", "a send undone, a absent"),
    (12, PERIODIC, "a unschedule undone, a absent", "a unschedule undone, a present"),
    (12, APPROVAL, "a approve undone, a ship", "a approve undone, a approve, a ship"),
    (12, EXPORT, "a cancel undone, a REVOKED, a cancel", "a cancel undone, a cancel, a REVOKED"),
    (12, ORDER, "a cancel undone, a undo, a cancel", "a cancel undone, a charge refused, a catch, a undo"),
    (13, UNDEFINED, "a send", "a define ValueError"),
    (13, UNDEFINED, "a define TypeError", "a define ValueError"),
    (13, CALLED_UNIQUE, "a charge, a SUCCESS", "a FAILURE TypeError"),
    (13, CALLED_UNIQUE, "a FAILURE KeyError", "a FAILURE TypeError"),
    (13, CALLED_CHAIN, "a fallback, a FAILURE TypeError", "a FAILURE TypeError, a cancel, a undo"),
]


def _subject_of(word):
    action, _, block = word.partition(":")
    return undo_of(block or CALL_STEP) if action == "undo" else word


def history_of(job, text):
    names = ["a", "b"] if re.search(r"\bb ", text) else ["a"]
    entries = []
    for name in names:
        action = "request" if re.search(rf"{name} (send|define)", text) else "send"
        entries.append(Entry(name, 0, action, name, outcome="done", request=replace(job, name=name)))

    for second, line in enumerate(text.split(", "), start=1):
        entry = Entry(str(second), second, "work", outcome="done", processes=(1,))
        match line.split():
            case [action]:
                entry = replace(entry, action=action)
            case ["kill", *moment]:
                entry = replace(entry, action="kill", subject=" ".join(moment))
            case [name, action] if action in {"wait", "timeout", "catch", "resend", "retry", *CLIENT_ACTIONS}:
                entry = replace(entry, action=action, job=name)
            case [name, "restart"]:
                entry = replace(entry, action="retry", job=name, subject="from step")
            case [name, "define", error]:
                entry = replace(entry, action="define", job=name, error=ERRORS[error])
            case [name, "link" | "link_error" as link]:
                entry = replace(entry, action="callback", job=name, subject=link)
            case [name, word] if word.startswith("leave:"):
                entry = replace(entry, action="leave", job=name, subject=word.removeprefix("leave:"))
            case [name, state, error] if state.isupper():
                entry = replace(entry, action="see", job=name, subject=state, error=ERRORS.get(error, error))
            case [name, action, "undone"]:
                entry = replace(entry, action="transaction", job=name, subject=action, outcome="rolled back")
            case [name, "present" | "absent" as presence]:
                entry = replace(entry, action="list", job=name, subject=presence)
            case [name, state] if state.isupper():
                entry = replace(entry, action="see", job=name, subject=state)
            case [name, part, "begins" | "ends" as phase]:
                outcome = "done" if phase == "ends" else None
                entry = replace(entry, operation_id=name + part, job=name, subject=part, outcome=outcome)
            case [name, part, *words]:
                outcome = "refused" if "refused" in words else "done"
                entry = replace(
                    entry, job=name, subject=_subject_of(part), outcome=outcome, is_marked="marked" in words
                )
        entries.append(entry)

    return History(entries, lag_s=1.5)


@pytest.mark.parametrize(("promise", "job", "broken", "allowed"), CASES)
def test_a_breach_is_told_from_what_is_allowed(promise, job, broken, allowed):
    assert {breach.promise for breach in find_breaches(history_of(job, broken))} == {promise}
    assert find_breaches(history_of(job, allowed)) == []


def test_a_job_that_runs_although_it_should_be_refused_is_judged_like_any_other():
    breaches = find_breaches(history_of(CALLED_CHAIN, "a charge, a charge"))

    assert {breach.promise for breach in breaches} == {7, 13}


def test_every_promise_of_the_reference_is_checked():
    page = (ROOT / "docs/tasks/guarantees.md").read_text("utf-8")
    section = page.partition("## The promises\n")[2].partition("\n#")[0]
    numbers = re.findall(r"^(\d+)\. ", section, re.MULTILINE)

    assert set(map(int, numbers)) == {promise for promise, *_ in CASES}


def test_a_report_has_the_seed_and_only_the_jobs_concerned():
    text = report(7, history_of(ORDER, "a charge, b charge, retry, a charge"))

    assert text.startswith("seed 7 breaks promise 5: a repeats charge after a retry\n")
    assert text.count("a work charge") == 2
    assert "b work" not in text
