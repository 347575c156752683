"""Comparing workflows with a filter."""

from __future__ import annotations

from collections.abc import Collection
from typing import get_args

from msgspec.structs import replace

from celeriac._core.model.errors import InvalidArgument
from celeriac._core.model.message import Message
from celeriac._core.model.states import FAILURE, SUCCESS, SUSPENDED
from celeriac._core.monitoring.search import Match
from celeriac._core.monitoring.shown_calls import ShownCall
from celeriac.operations.connections import Connections
from celeriac.operations.messages import describe_message
from celeriac.operations.state_words import DEAD, PARKED, RUNNING
from celeriac.operations.waiting.selection import CallMatcher
from celeriac.operations.workflows.model import WorkflowFilter, WorkflowSummary, WorkflowTab

_STATES: dict[WorkflowTab | None, frozenset[str]] = {
    None: frozenset({FAILURE, DEAD, RUNNING, PARKED, SUSPENDED}),
    "failed": frozenset({FAILURE, DEAD}),
    "running": frozenset({RUNNING, PARKED}),
    "suspended": frozenset({SUSPENDED}),
    "succeeded": frozenset({SUCCESS}),
}


class WorkflowQuery:
    """A filter that has been checked. Raises InvalidArgument."""

    def __init__(self, connections: Connections, wanted: WorkflowFilter) -> None:
        for name in wanted.__struct_fields__:
            value = getattr(wanted, name)
            if value is not None and not value.strip():  # an unset shell variable must not select everything
                raise InvalidArgument(name, "it is empty; give a value or leave it out")
        if wanted.state not in _STATES:
            raise InvalidArgument("state", f"expected {', '.join(get_args(WorkflowTab))} or None, not {wanted.state!r}")
        if wanted.awaits is not None and wanted.state in {"failed", "succeeded"}:
            raise InvalidArgument(
                "awaits", f"a workflow that has {wanted.state} waits for nothing; leave out the state"
            )

        self.wanted = wanted
        self.states = _STATES[wanted.state]
        self._app = connections.app
        self._calls = CallMatcher(connections, wanted.search)

    def arguments_of(self, call: Message | ShownCall | None) -> str | None:
        """Return the arguments of a call with their names, and without those that are hidden."""
        if isinstance(call, Message):
            described = describe_message(self._app, call)
            call = ShownCall(call.task, described.args, described.kwargs)
        return None if call is None else self._calls.words.with_names(call.task, call.args, call.kwargs)

    def selects(self, workflow: WorkflowSummary, tasks: Collection[str]) -> bool:
        """Like `compare`, without regard to the words."""
        has_task = self.wanted.task is None or self.wanted.task in tasks
        return has_task and workflow.state in self.states

    def compare_with_member(
        self, workflow: WorkflowSummary, tasks: Collection[str], call: Message | ShownCall | None, *, is_member: bool
    ) -> tuple[WorkflowSummary, Match]:
        """Like `compare`, for the call of a task in a canvas. If that is a member of a group, also mark the row."""
        match = self.compare(workflow, tasks, call)
        if is_member and match is Match.YES and self.compare(workflow, tasks, None) is not Match.YES:
            workflow = replace(workflow, is_found_by_member=True)
        return workflow, match

    def compare(self, workflow: WorkflowSummary, tasks: Collection[str], call: Message | ShownCall | None) -> Match:
        """Return whether a workflow has the wanted state, name and words.

        Args:
            workflow: Its row.
            tasks: The registered names by which it is selected.
            call: The call whose arguments it shows, or None if those are not known.
        """
        if not self.selects(workflow, tasks):
            return Match.NO
        if not self._calls:
            return Match.YES

        error = workflow.error
        texts = (workflow.id, workflow.name, workflow.waits_for, *((error.text, error.call) if error else ()))
        if isinstance(call, Message):
            return self._calls.compare(call, *texts)
        if call is not None:
            return self._calls.compare_shown(call, *texts)

        match = self._calls.compare_shown(ShownCall(workflow.name, "()", "{}"), *texts)
        return Match.YES if match is Match.YES else Match.UNKNOWN
