"""The check of ``celeriac doctor`` for stored work that this version of the code cannot run.

The stores may hold calls that an earlier release has sent, and that are stranded in this one. `StrandedCalls` groups
these calls by task. Its `doubt` says why they may run after all, and is empty if they cannot.

A replay of the journal of a durable task shows whether this release could continue the task.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import closing

from celeriac._core.model.errors import CeleriacError
from celeriac._core.rules.wording import counted
from celeriac._features.durable.dry_run import find_replay_problem
from celeriac.app.base import Celeriac
from celeriac.cli.commands.doctor.source_checks import Finding, Source
from celeriac.cli.output.text import one_line
from celeriac.operations.deployment.release import StrandedCalls, oldest_journals

_LINE_CHARS_MAX = 2000
_REPLAY_S_MAX = 300.0


def check_release(app: Celeriac, source: Source, *, sample: int, peek: bool, replay: bool) -> Iterator[Finding]:
    """Compare a sample of the stored calls, and on request of the open journals, with the app's tasks."""
    with closing(app._celeriac.operations) as operations:
        try:
            if operations.servers.missing_database() or not operations.servers.broker_facts().shared:
                return
            yield from _check_calls(app, source, sample, peek)
            if replay:
                yield from _check_journals(app, sample)
            elif any(task._celeriac.is_durable for task in app.tasks.values()):
                yield Finding("note", "release", "the steps of suspended durable tasks were not checked; add --replay")
        except (CeleriacError, NotImplementedError) as error:
            yield Finding("warning", "release", f"stored work was not checked in full: {error}")


def _check_calls(app: Celeriac, source: Source, sample: int, peek: bool) -> Iterator[Finding]:
    report = app._celeriac.operations.release.check(sample=sample, may_redeliver=peek)
    yield from map(_finding_of, report.stranded)
    for calls in report.failures:
        text = f"a retry would not help {_subject_of(calls)}: {calls.problem}"
        if not calls.doubt:
            yield Finding("note", "release", one_line(text, _LINE_CHARS_MAX))
    yield from _check_queues(app, source, report.unnamed_queues)

    if report.total:
        read = f"read {min(report.read, report.total):,} of {counted(report.total, 'stored call')}"
        yield Finding("note", "release", f"{read}: a sample of up to {sample:,} for each queue and state (--sample)")
    if report.unread:
        text = f"{' and '.join(report.unread)} calls were not checked, because this broker does not show them"
        if "waiting" in report.unread and app._celeriac.operations.servers.broker_facts().peeks:
            text += "; --peek reads the waiting ones, which redelivers or reorders them"
        yield Finding("note", "release", text)


def _check_queues(app: Celeriac, source: Source, unnamed_queues: Mapping[str, int]) -> Iterator[Finding]:
    """Report the queues that hold calls, but that this code names nowhere.

    `unnamed_queues` has the number of calls in each queue that no setting, task or schedule names. The queues that a
    call in the source files names are removed from those here.
    """
    router = app._celeriac.router()
    queues = sorted(unnamed_queues.keys() - map(router.name_of, source.queues))
    if queues:
        listing = ", ".join(f"{queue} ({counted(unnamed_queues[queue], 'call')})" for queue in queues)
        text = (
            f"calls wait in queues that this code does not name: {one_line(listing, _LINE_CHARS_MAX)}; "
            "if a queue was renamed, keep a worker for it, or use `celeriac queues move`"
        )
        may_be_computed = source.computes_queues or not router.is_static
        yield Finding("note" if may_be_computed else "warning", "release", text)


def _check_journals(app: Celeriac, sample: int) -> Iterator[Finding]:
    deadline = time.monotonic() + _REPLAY_S_MAX
    replayed = 0
    early_events = 0
    counts = Counter[tuple[str, bool]]()
    examples: dict[tuple[str, bool], str] = {}
    unreadable_ids: set[str] = set()
    for stored in oldest_journals(app, sample, unreadable_ids):
        if time.monotonic() > deadline:
            yield Finding("warning", "release", f"the replay was stopped after {_REPLAY_S_MAX:g} s")
            break

        # `wait` is set while the task is suspended. Only then does the journal have the arguments that a replay needs.
        replayed += stored.journal.wait is not None
        awaited = () if stored.journal.wait is None else stored.journal.wait.events
        # An early event has arrived before the task waits for it. The replay ends before the code that would read it.
        early_events += sum(event.name not in awaited for event in stored.journal.events)
        if problem := find_replay_problem(stored):
            kind = (stored.journal.task, problem.goes_on)
            counts[kind] += 1
            examples.setdefault(kind, f"(for example {stored.task_id}): {problem.text}")

    for (task, goes_on), count in counts.items():
        effect = "changes the undos of" if goes_on else "cannot continue"
        text = f"this code {effect} {counted(count, 'journal')} of {task} {examples[task, goes_on]}"
        yield Finding("warning" if goes_on else "error", "release", one_line(text, _LINE_CHARS_MAX))
    if unreadable_ids:
        text = (
            f"this code cannot read {counted(len(unreadable_ids), 'journal')} (for example {min(unreadable_ids)}); it lacks "
            "their key, or a version with another format has written them"
        )
        yield Finding("error", "release", text)
    if early_events:
        text = f"did not check {counted(early_events, 'unread event')} for which no task is waiting yet"
        yield Finding("note", "release", text)
    text = f"replayed {counted(replayed, 'journal')}: a sample of up to {sample:,}, the oldest first (--sample)"
    yield Finding("note", "release", text)


def _subject_of(calls: StrandedCalls) -> str:
    counts = ", ".join(f"{count:,} {state}" for state, count in calls.counts.items())
    return f"{counted(calls.counts.total(), 'call')} of {calls.task} ({counts}; for example {calls.example_id})"


def _finding_of(calls: StrandedCalls) -> Finding:
    subject = _subject_of(calls)
    if calls.doubt:
        text = f"this code may be unable to run {subject}: {calls.problem}; but {calls.doubt}"
    else:
        text = f"this code cannot run {subject}: {calls.problem}; keep the old name and parameters until none is left"
    return Finding("warning" if calls.doubt else "error", "release", one_line(text, _LINE_CHARS_MAX))
