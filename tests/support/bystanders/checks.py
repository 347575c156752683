"""The three checks of a play with an act: on its target, on the bystanders, and on what is left."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from support.apps.bystander_jobs import Call, Note
from support.bystanders.programs import ENDING_ACTS, TASKS, Act, Program, calls_of, walk
from support.bystanders.worlds import Trace


def _labels(calls: Iterable[Call], *, follows_senders: bool = True) -> set[str]:
    return {call.label for call in walk(calls, follows_senders=follows_senders)}


def _notes_of(trace: Trace, label: str, event: str) -> list[Note]:
    return [note for note in trace.notes if note.label == label and note.event == event]


def _shares_runs(call: Call) -> bool:
    return call.kind in TASKS and TASKS[call.kind].shares_runs


def _is_durable(call: Call) -> bool:
    return call.kind == "caller" or (call.kind in TASKS and TASKS[call.kind].is_durable)


class Comparison:
    """Compares the trace of a play with an act to that of the same program without it."""

    def __init__(self, program: Program, act: Act, trace: Trace, undisturbed: Trace) -> None:
        self._program = program
        self._act = act
        self._trace = trace
        self._undisturbed = undisturbed
        self._calls = calls_of(program)
        self._periodic = {send.call.label for send in program if send.is_periodic}
        self._is_ended = act.name in ENDING_ACTS and not trace.has_missed
        # The id of a workflow is that of its last step.
        namesakes = [self._calls[label] for label in trace.same_as_target]
        self._own = _labels([act.target, *namesakes], follows_senders=False)
        """The target and the work in its name."""
        self._dependents = set(self._dependents_of(act.target.label)) if self._is_ended else set()
        self._affected = self._own | self._dependents if self._is_ended else set()

    def problems(self) -> dict[str, list[str]]:
        """Return what is wrong, by the name of the check that has found it."""
        found = {
            "target": [*self._check_target()],
            "bystanders": [*self._check_bystanders()],
            "leftovers": self._trace.leftovers,
        }
        return {check: problems for check, problems in found.items() if problems}

    def report(self) -> str:
        """Describe the problems, the program and what has happened."""
        events = [f"{note.event} {note.label} ({note.stage})" for note in self._trace.notes]
        events.insert(self._trace.notes_before_act, self._act.name.upper())
        lines = [self.problems(), *self._program, self._act, ", ".join(events), self._trace.outcomes]
        return "\n".join(map(str, lines))

    def _dependents_of(self, label: str) -> Iterator[str]:
        """Yield the calls that wait for a call's value: those that contain it, and their later steps."""
        while "." in label:
            label, _, position = label.rpartition(".")
            parent = self._calls[label]
            later_parts = parent.parts[int(position) + 1 :]
            yield label
            if parent.kind == "chain":
                yield from _labels(later_parts)
            elif parent.kind == "chord":
                yield from _labels(later_parts[-1:])

    # The target.

    def _check_target(self) -> Iterator[str]:
        if not self._is_ended:
            for label in sorted(self._own):
                yield from self._check_undisturbed(self._calls[label])
            return
        for label in sorted(self._affected):
            outcome = self._trace.outcomes.get(label)
            if label in self._trace.unfinished or (outcome is not None and not outcome.is_final):
                yield f"{label} has no final state"
        yield from self._check_nothing_starts()
        yield from self._check_running_work()
        yield from self._check_undo_is_last()

    def _check_running_work(self) -> Iterator[str]:
        """A termination stops the work that is running, unless that is a batch. Other acts let ordinary work finish."""
        start = self._trace.caught_at_work
        if start is None or start.label not in self._own:
            return
        has_finished = replace(start, event="end") in self._trace.notes
        may_be_interrupted = self._act.name == "terminate" or self._calls[start.label].kind == "interruptible"
        if not (has_finished or may_be_interrupted):
            yield f"{start.label} was interrupted"
        if self._act.name == "terminate" and has_finished and start.stage != "batch":
            yield f"{start.label} goes on after its termination"

    def _check_nothing_starts(self) -> Iterator[str]:
        trace = self._trace
        earlier_notes = [note for note in trace.notes[: trace.notes_before_act] if note.label in self._own]
        earlier_ticks = {"", *(note.tick for note in earlier_notes)}  # a later run of a periodic entry is another call
        starts = Counter(
            note.label
            for note in trace.notes_after_act()
            if note.event == "start" and note.label in self._own and note.tick in earlier_ticks
        )
        for label, count in starts.items():
            was_starting = self._calls[label].kind in trace.running_at_act
            if count > 1 or not (was_starting or self._is_part_of_running_task(label, earlier_notes)):
                yield f"{label} starts after the act"

    def _is_part_of_running_task(self, label: str, earlier_notes: list[Note]) -> bool:
        """A map of a task without options is one task. Once it runs, only a termination stops it, as for any other."""
        parent = self._calls.get(label.rpartition(".")[0])
        if parent is None or parent.kind != "map" or self._calls[label].kind not in {"plain", "coroutine"}:
            return False
        has_begun = any(note.label == parent.parts[0].label for note in earlier_notes)
        return "celery.map" in self._trace.running_at_act or (has_begun and self._act.name != "terminate")

    def _check_undo_is_last(self) -> Iterator[str]:
        notes = self._trace.notes
        for position, note in enumerate(notes):
            if note.event == "undo" and self._act.name == "revoke":
                members = _labels(self._calls[note.label].parts, follows_senders=False)
                for label in sorted(members & {later.label for later in notes[position:]}):
                    yield f"{label} goes on after the undo of {note.label}"
        for label in sorted(self._own):
            stages = [note.stage for note in notes if note.label == label and note.event != "start"]
            if self._act.name == "revoke" and _is_durable(self._calls[label]) and stages == ["first"]:
                yield f"{label} has neither finished nor been undone"

    # The bystanders.

    def _check_bystanders(self) -> Iterator[str]:
        for label, call in self._calls.items():
            if label in self._periodic and not self._trace.has_run_again(label):
                yield f"the periodic call {label} never runs again"
            if label not in self._own | self._dependents and self._was_sent(call):
                yield from self._check_undisturbed(call)

    def _sender_of(self, call: Call) -> Call | None:
        parent = self._calls.get(call.label.rpartition(".")[0])
        return parent if parent is not None and parent.kind == "sender" else None

    def _was_sent(self, call: Call) -> bool:
        """Return False for a call whose sender was stopped before it could send it."""
        sender = self._sender_of(call)
        return sender is None or bool(_notes_of(self._trace, sender.label, "end"))

    def _check_undisturbed(self, call: Call) -> Iterator[str]:
        """Check that a call has the outcome and does the work that it does without the act."""
        label = call.label
        if label in self._trace.unfinished:
            yield f"{label} has no final state"
        if _notes_of(self._trace, label, "undo"):
            yield f"{label} was cancelled"
        yield from self._check_outcome(call)
        yield from self._check_repeats(call)
        if _shares_runs(call):
            yield from self._check_shared_run(call)
            return
        expected = {note.stage for note in _notes_of(self._undisturbed, label, "end")}
        for tick in {note.tick for note in _notes_of(self._trace, label, "start")} or {""}:
            stages = {note.stage for note in _notes_of(self._trace, label, "end") if note.tick == tick}
            if stages != expected:
                yield f"{label} has done {sorted(stages)} instead of {sorted(expected)}"

    def _check_outcome(self, call: Call) -> Iterator[str]:
        outcome = self._trace.outcomes.get(call.label)
        expected = self._undisturbed.outcomes.get(call.label)
        if outcome is not None and call.kind == "debounced" and len(self._equal_calls(call)) > 1:
            # Whether an equal call supersedes it is a matter of timing.
            is_right = outcome.value == call.key or "superseded" in str(outcome.value)
        else:
            is_right = outcome == expected
        if not is_right:
            yield f"{call.label} ends with {outcome} instead of {expected}"

    def _check_repeats(self, call: Call) -> Iterator[str]:
        started = set()
        for note in _notes_of(self._trace, call.label, "start"):
            # A sender that is repeated makes another call.
            work = (note.stage, note.task_id if self._sender_of(call) else note.tick)
            if work in started and not (self._act.name == "kill" and note.may_be_repeat):
                yield f"{call.label} repeats {note.stage}"
            started.add(work)

    def _equal_calls(self, call: Call) -> set[str]:
        return {label for label, other in self._calls.items() if (other.kind, other.key) == (call.kind, call.key)}

    def _check_shared_run(self, call: Call) -> Iterator[str]:
        """Which of several equal calls runs is a matter of timing. One has to, and of unique calls only one may."""
        equal_calls = self._equal_calls(call)
        owners = {label for label in equal_calls if _notes_of(self._trace, label, "end")}
        # A call that is revoked as superseded does not come back when the later call is ended.
        may_be_dropped = call.kind == "debounced" and ("." not in call.label or self._sender_of(call) is not None)
        if not owners and not (may_be_dropped and equal_calls & self._affected):
            yield f"neither {call.label} nor an equal call has run"
        duplicates = owners - self._affected
        may_run_in_turn = call.kind == "debounced" or TASKS[call.kind].frees_key
        if len(duplicates) > 1 and not may_run_in_turn:
            yield f"the equal calls {sorted(duplicates)} have all run"
