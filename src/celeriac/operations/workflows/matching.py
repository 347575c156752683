"""Comparing workflows with a filter."""

from __future__ import annotations

from collections.abc import Collection
from typing import get_args

from msgspec import Struct
from msgspec.structs import replace

from celeriac._core.model.errors import InvalidArgument
from celeriac._core.model.message import DeadLetter, Message
from celeriac._core.model.states import FAILURE, REVOKED, SUCCESS, SUSPENDED
from celeriac._core.monitoring.search import Match
from celeriac._core.monitoring.shown_calls import ShownCall
from celeriac.operations.connections import Connections
from celeriac.operations.messages import describe_message, error_text
from celeriac.operations.state_words import DEAD, PARKED, RUNNING
from celeriac.operations.waiting.selection import CallMatcher
from celeriac.operations.workflows.identity import CanvasIdentity
from celeriac.operations.workflows.model import (
    ENDED_TABS,
    Candidate,
    WorkflowError,
    WorkflowFilter,
    WorkflowSummary,
    WorkflowTab,
)

_STATES: dict[WorkflowTab | None, frozenset[str]] = {
    None: frozenset({FAILURE, DEAD, RUNNING, PARKED, SUSPENDED}),
    "failed": frozenset({FAILURE, DEAD}),
    "running": frozenset({RUNNING, PARKED}),
    "suspended": frozenset({SUSPENDED}),
    "succeeded": frozenset({SUCCESS}),
    "cancelled": frozenset({REVOKED}),
}


class ShownStep(Struct, frozen=True):
    """What finds a canvas without selecting it: its failed or its latest task."""

    call: Message | ShownCall | None
    """None if it is not known."""
    tasks: Collection[str]
    """The names of the failed tasks and of the last one."""
    id: str = ""
    """That of the task with this call."""


class WorkflowQuery:
    """A filter that has been checked. Raises InvalidArgument."""

    def __init__(self, connections: Connections, wanted: WorkflowFilter) -> None:
        for name in wanted.__struct_fields__:
            value = getattr(wanted, name)
            if value is not None and not value.strip():  # an unset shell variable must not select everything
                raise InvalidArgument(name, "it is empty; give a value or leave it out")
        if wanted.state not in _STATES:
            raise InvalidArgument("state", f"expected {', '.join(get_args(WorkflowTab))} or None, not {wanted.state!r}")
        if wanted.awaits is not None and wanted.state in {"failed", *ENDED_TABS}:
            raise InvalidArgument("awaits", f"a {wanted.state} workflow waits for nothing; leave out the state")

        self.wanted = wanted
        self.states = _STATES[wanted.state]
        self.wants_running = RUNNING in self.states and wanted.awaits is None
        """Whether a running workflow that waits for no event or step can match, such as an open canvas."""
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

    def compare_canvas(
        self, candidate: Candidate, row: WorkflowSummary, identity: CanvasIdentity, step: ShownStep
    ) -> Candidate:
        """Return the candidate of a canvas, whose row gets its name and its arguments from `identity`.

        Only those and its id select it. `step` and the error can still find it, and the row then says so.
        """
        row = replace(row, name=identity.name)
        # An error may quote the arguments of its task.
        own_match = self.compare(replace(row, error=None), identity.tasks, identity.first_call)
        if own_match is Match.UNKNOWN and identity.first_call is None:
            own_match = Match.NO

        match = own_match
        if own_match is not Match.YES:
            tasks = [*identity.tasks, *step.tasks]
            step_match = self.compare(row, tasks, step.call)
            if step_match is Match.YES:
                row = self._found_by_step(row, tasks, step)
            if step_match is Match.YES or (step_match is Match.UNKNOWN and step.call is not None):
                match = step_match

        if match is Match.YES:
            row = replace(row, arguments=self.arguments_of(identity.first_call))
        asks_for_arguments = bool(self._calls.words.values) and self.selects(row, [*identity.tasks, *step.tasks])
        may_have_arguments = asks_for_arguments and identity.first_call is None
        return replace(candidate, workflow=row, match=match, may_have_arguments=may_have_arguments)

    def _found_by_step(self, row: WorkflowSummary, tasks: Collection[str], step: ShownStep) -> WorkflowSummary:
        needs_arguments = self.compare(row, tasks, None) is not Match.YES
        if step.call is not None and (needs_arguments or self._calls):
            return replace(row, found_by=self.describe_call(step.call), found_by_id=step.id)
        return replace(row, found_by=self.wanted.task or "a failed task")

    def with_error_match(
        self, row: WorkflowSummary, error: WorkflowError | None, call: Message | ShownCall | None
    ) -> WorkflowSummary:
        """Return the matching row of a durable task, which says so if the words have needed its error."""

        def matches_with(shown: WorkflowError | None) -> bool:
            return self._compare_words(replace(row, error=shown), call) is Match.YES

        if error is None or matches_with(None):
            return row
        is_only_in_text = matches_with(replace(error, call="")) and not matches_with(replace(error, text=""))
        if is_only_in_text:
            return replace(row, is_found_by_error=True)
        return replace(row, found_by=error.call, found_by_id=error.task_id)

    def finds_failure(self, canvas: WorkflowSummary, letter: DeadLetter) -> bool:
        """Return whether the words would find a canvas by this one of its failed steps."""
        origin = None if letter.error is None else letter.error.origin
        raised_by = None if origin is None else self.describe_call(ShownCall(origin.task, origin.args, origin.kwargs))
        return self._calls.compare(letter.message, canvas.id, canvas.name, error_text(letter), raised_by) is Match.YES

    def describe_call(self, call: Message | ShownCall) -> str:
        """Return a text such as ``shop.mail(tenant='acme')``."""
        return f"{call.task}({self.arguments_of(call)})"

    def compare(self, workflow: WorkflowSummary, tasks: Collection[str], call: Message | ShownCall | None) -> Match:
        """Return whether a workflow has the wanted state, name and words.

        Args:
            workflow: Its row.
            tasks: The registered names by which it is selected.
            call: The call whose arguments it shows, or None if those are not known.
        """
        return self._compare_words(workflow, call) if self.selects(workflow, tasks) else Match.NO

    def _compare_words(self, workflow: WorkflowSummary, call: Message | ShownCall | None) -> Match:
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
