"""The ways in which a job leaves the node: settled, handed back, or concluded in another child."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from celeriac.core.engine.effects import FinalState, SettleItem
from celeriac.core.engine.events import Arrival, Now
from celeriac.core.engine.state import CONCLUDE_WAIT_S, MAIN_START_WAIT_S, EngineState, InFlightJob, StepOutput
from celeriac.model.history import Cause
from celeriac.model.message import Ack, Bury, Head, Receipt, Release, Verdict
from celeriac.model.policy import TaskPolicy
from celeriac.model.states import FAILURE, REVOKED

ACK = Ack()
BACK = Release()
"""The verdict that requeues a message immediately, without counting a crash."""
REVOKED_FINAL = FinalState(REVOKED, "TaskRevokedError", ("revoked",))


def should_store(final: FinalState, head: Head, task: TaskPolicy | None) -> bool:
    """Return whether a result record must be written for this final state."""
    ignored = head.ignore_result
    if ignored is None:
        ignored = task is not None and task.ignore_result
    if not ignored:
        return True
    return final.state == FAILURE and task is not None and task.store_errors_even_if_ignored


def settle_arrival(
    out: StepOutput, arrival: Arrival, verdict: Verdict, final: FinalState, task: TaskPolicy | None
) -> None:
    """Settle a message that was never dispatched."""
    message = arrival.delivery.message
    head = arrival.head or Head(id=message.id, task=message.task)
    out.items.append(_item(arrival.delivery.receipt, verdict, final, head, task, message.reply_to))


def settle_final(out: StepOutput, job: InFlightJob, verdict: Verdict, final: FinalState) -> None:
    """Settle a job with a final state that no child reported."""
    reply_to = job.arrival.delivery.message.reply_to
    out.items.append(_item(job.receipt, verdict, final, job.head, job.task, reply_to))


def _item(
    receipt: Receipt | None, verdict: Verdict, final: FinalState, head: Head, task: TaskPolicy | None, reply_to: str
) -> SettleItem:
    kept = final if should_store(final, head, task) else None
    return SettleItem(receipt, verdict, final=kept, head=head, reply_to=reply_to, ended=final)


def hand_back(out: StepOutput, job: InFlightJob) -> None:
    """Return an unstarted job to the broker without counting a crash.

    A job that is already acknowledged is published again. It never started, so at-most-once still holds.
    """
    if job.acked:
        out.items.append(SettleItem(None, ACK, follow_ups=(job.arrival.delivery.message,)))
    else:
        out.items.append(SettleItem(job.arrival.delivery.receipt, BACK))


def revoke(state: EngineState, out: StepOutput, now: Now, job: InFlightJob) -> None:
    """Mark a job as revoked that was cancelled before it started."""
    if job.head.linked:
        conclude(state, out, now, job, ACK, REVOKED_FINAL, again=True)
    else:
        settle_final(out, job, ACK, REVOKED_FINAL)


def conclude(
    state: EngineState,
    out: StepOutput,
    now: Now,
    job: InFlightJob,
    verdict: Verdict,
    final: FinalState,
    *,
    again: bool = False,
) -> None:
    """Queue a task's failure path to run in a child, and settle with `verdict` afterwards.

    If no child is available, an unlinked task is settled without its failure path. A linked task is not, because other
    tasks depend on that path. It waits for a child, and returns to the broker at shutdown or, if its next delivery
    would end the same way (`again`), after a timeout.
    """
    wait_s = MAIN_START_WAIT_S if state.pool_of(job.task).policy.in_main else CONCLUDE_WAIT_S
    concluding = InFlightJob(
        state.take_seq(),
        job.arrival,
        job.head,
        job.task,
        acked=job.acked,
        release_at=inf if needs_failure_path(job) and not again else now.monotonic + wait_s,
        final=final,
        verdict=verdict,
        tries=job.tries,
        ran=job.ran if job.concluding else not again,
    )
    if state.over:
        settle_without_child(out, concluding)
    else:
        state.pool_of(job.task).backlog.appendleft(concluding)


def needs_failure_path(job: InFlightJob) -> bool:
    """Return whether other tasks depend on the job's failure path and the job can still return to the broker."""
    return job.head.linked and not job.acked


def settle_without_child(out: StepOutput, job: InFlightJob, after_s: float = 0.0) -> None:
    """Settle a concluding job for which no child is available.

    The job returns to the broker if other tasks depend on its failure path. Otherwise, and always for at-most-once
    jobs, only its final state is recorded.
    """
    verdict, final = job.verdict, job.final
    assert verdict is not None, "only a concluding job can be settled without a child"
    assert final is not None, "a concluding job must have a final state"
    if needs_failure_path(job):
        crashed = isinstance(verdict, Bury) and verdict.crashed
        cause = Cause.NOT_STORED if job.ran and not crashed else Cause.NONE
        out.items.append(SettleItem(job.receipt, Release(after_s, crashed, cause)))
    else:
        settle_final(out, job, verdict, final)


def finish_interrupted(state: EngineState, out: StepOutput, now: Now, job: InFlightJob, final: FinalState) -> None:
    """Finish a run that this node interrupted, because of a time limit or a request."""
    again = final.error == "TimeLimitExceeded" and job.task.acks_on_timeout is False
    if again and not job.acked:
        out.items.append(SettleItem(job.receipt, Release(cause=Cause.TIME_LIMIT)))
    else:
        conclude(state, out, now, job, ACK, final)


def requeue_jobs(state: EngineState, out: StepOutput, now: Now, in_flight: Sequence[InFlightJob]) -> None:
    """Put unstarted jobs that have left their child back in the backlog, in their original order."""
    policy = state.policy
    for job in reversed(in_flight):
        job.recalled = False
        if job.lost:
            continue
        if job.cancel is not None and not job.concluding:
            revoke(state, out, now, job)
        elif state.stopping and not job.acked and not job.concluding:
            hand_back(out, job)
        else:
            if job.concluding:
                pass  # its deadline was set when the failure path was queued
            elif state.pinned or job.acked:
                job.release_at = inf
            elif job.release_at == inf:
                job.release_at = now.monotonic + policy.hand_back_s - policy.overrun_s
            state.backlog_of(job).appendleft(job)
