"""Which actions the page of a task offers. The page only draws a button for each name.

It has all actions of its row in the list of workflows, because both take those from `operations/standing.py`. A row
stands for a whole workflow, so only the page adds the actions on the one task: on its run, its message and its mailbox.
"""

from __future__ import annotations

from celeriac._core.model.states import REVOKED, SUCCESS
from celeriac.operations.state_words import RUNNING
from celeriac.operations.timeline.model import Timeline


def offers_for_page(timeline: Timeline) -> list[str]:
    """Return the names of the actions on the page of a task. The first is `Timeline.action`, if there is one."""
    names = [timeline.action, *timeline.offers, *_offers_for_mailbox(timeline), *_offers_for_run(timeline)]
    if timeline.task.id in timeline.kept_ids:
        names.append("delete")
    return [name for name in dict.fromkeys(names) if name is not None]


def _offers_for_mailbox(timeline: Timeline) -> list[str]:
    """Return the action that sends a durable task an event which it may read later."""
    journal = timeline.task.journal
    is_ending = bool(timeline.undos.ending or timeline.undos.cancel_refusal)
    if journal is None or journal.end in {SUCCESS, REVOKED} or is_ending:
        return []

    has_other_recipient = timeline.recipient_id not in {None, timeline.task.id}
    return ["send_own_event" if has_other_recipient else "send_event"]


def _offers_for_run(timeline: Timeline) -> list[str]:
    task = timeline.task
    is_backing_off = timeline.retrying is not None and bool(timeline.retrying.backoff_queue)
    if task.why.kind == "not_due" and task.queue and not is_backing_off:
        return ["run_now"]

    # A durable task is also RUNNING while it waits for a call, a limit or a retry. There is then no run to terminate.
    has_run = task.journal is None or task.running is not None
    is_on_worker = task.state == RUNNING and has_run and task.why.kind != "group"
    return ["terminate", "terminate_and_keep"] if is_on_worker else []
