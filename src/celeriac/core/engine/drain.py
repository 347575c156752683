"""Shutdown: take no new messages, hand back unstarted jobs, and let running jobs finish in the grace period."""

from __future__ import annotations

from collections.abc import Iterable
from math import inf

from celeriac.core.engine.children import kill, leave_if_empty
from celeriac.core.engine.dispatch import recall, unstarted_jobs
from celeriac.core.engine.effects import ExitNode, LogMessage
from celeriac.core.engine.events import Now, StopRequested
from celeriac.core.engine.settle import hand_back, settle_without_child
from celeriac.core.engine.state import CONFIRM_WAIT_S, EngineState, InFlightJob, StepOutput

_WAITS_NOTE_S = 2.0
"""The delay before the warning, because a job that waits for a task on another worker may resume by then."""


def on_stop(state: EngineState, event: StopRequested, now: Now, out: StepOutput) -> None:
    """Begin the shutdown, or shorten its grace period."""
    ends_at = inf if event.grace_s is None else now.monotonic + event.grace_s
    state.ends_at = min(state.ends_at, ends_at)
    state.code = event.code
    if state.stopping:
        return
    state.stopping = True
    state.spawns.clear()
    _empty_backlogs(state, out, all_of_it=False)
    for child in state.children.values():
        if not child.up:
            kill(child, out)
            continue
        # An acknowledged job cannot return to the broker. It was given an idle slot and starts immediately.
        in_flight = [f for f in unstarted_jobs(child) if not f.acked and not f.concluding]
        if in_flight:
            recall(child, in_flight, out)


def drain(state: EngineState, now: Now, out: StepOutput) -> None:
    """Advance the shutdown as far as is possible now."""
    t = now.monotonic
    if t >= state.ends_at and not state.over:
        state.over = True
        for child in state.children.values():
            if child.in_flight:
                kill(child, out)
    _empty_backlogs(state, out, all_of_it=state.over)
    _warn_of_waits(state, t, out)
    if state.confirming and t < state.ends_at + CONFIRM_WAIT_S:
        return
    if any(state.backlogs) or any(f for c in state.children.values() for f in c.in_flight.values() if not f.confirming):
        return
    for child in state.children.values():
        if child.in_flight:
            child.in_flight.clear()
        child.leaving = True
        leave_if_empty(state, child, now, out)
    state.confirming.clear()
    if not state.children:
        state.exited = True
        out.exit = ExitNode(state.code)


def _empty_backlogs(state: EngineState, out: StepOutput, *, all_of_it: bool) -> None:
    for pool in state.pools.values():
        for queue, children in ((pool.backlog, pool.hosts), (pool.suspects, pool.alone)):
            if queue:
                no_child_up = not any(child.up and not child.killed for child in children)
                kept = _hand_back_unstarted(queue, out, all_of_it=all_of_it or no_child_up)
                queue.clear()
                queue.extend(kept)


def _hand_back_unstarted(queue: Iterable[InFlightJob], out: StepOutput, *, all_of_it: bool) -> list[InFlightJob]:
    """Hand back unstarted jobs. Return those that must finish on this node, or none if `all_of_it` is set."""
    kept: list[InFlightJob] = []
    for job in queue:
        if not all_of_it and (job.concluding or job.acked):
            kept.append(job)
        elif job.concluding:
            settle_without_child(out, job)
        else:
            hand_back(out, job)
    return kept


def _warn_of_waits(state: EngineState, t: float, out: StepOutput) -> None:
    """Warn once if all remaining jobs are waiting for the results of other tasks.

    They are not interrupted: another worker may be running those tasks, and a job that is handed back would send them
    all again on its next run.
    """
    if state.waits_noted or state.over:
        state.waits_note_at = inf
        return
    left = [child for child in state.children.values() if child.in_flight]
    if not left or any(child.waits < len(child.in_flight) for child in left):
        state.waits_note_at = inf
        return
    state.waits_note_at = min(state.waits_note_at, t + _WAITS_NOTE_S)
    if t < state.waits_note_at:
        return
    state.waits_noted = True
    state.waits_note_at = inf
    text = (
        "All remaining tasks are waiting for results of other tasks, and this worker starts no new ones. Unless another "
        "worker runs those, the waiting tasks are requeued when the grace period ends."
    )
    in_flight = [job for child in left for job in child.in_flight.values()]
    fields: dict[str, object] = {"running": len(in_flight), "tasks": sorted({job.head.task for job in in_flight})}
    if state.ends_at < inf:
        fields["grace_left_s"] = round(state.ends_at - t, 1)
    out.effects.append(LogMessage("warning", "stop_waits", text, fields))
