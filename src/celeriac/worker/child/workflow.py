"""The part of a run's end that belongs to its workflow: what follows is encoded, and committed with the end itself.

What follows from which end is decided in `core.workflow.advance`; here it becomes messages and records. Both go into
the one settlement of the run, so that a crash neither loses nor repeats a step.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from types import CoroutineType
from typing import Any

from msgspec import Struct, field

from celeriac.core.workflow.advance import Links, after_success, errback_starts
from celeriac.core.workflow.chords import first_tasks
from celeriac.core.workflow.start import BeginChord, Handle, SendCall, StartAction, options_of
from celeriac.model import states
from celeriac.model.call import RequestFields
from celeriac.model.canvas import Leaf, Node
from celeriac.model.chords import Header, Part, Whole
from celeriac.model.context import Context, Run, enter_run, leave_run
from celeriac.model.derived_ids import DerivedIds
from celeriac.model.errors import CeleriacError, DecodeError, EncodeError
from celeriac.model.message import Message, Record
from celeriac.model.plans import Following, NextStep, PlanBuilder, PlanPage
from celeriac.model.result_handle import tuple_if_handle
from celeriac.model.run import ChordCounter, Outcome, Runnable
from celeriac.wire.exceptions import format_exception
from celeriac.wire.plans import MARK
from celeriac.wire.records import RecordHead
from celeriac.wire.signatures import iter_task_ids, node_of, plain
from celeriac.worker.child.chords import (
    Around,
    End,
    Next,
    Place,
    header_of,
    joined,
    lost_places,
    next_of,
    patiently,
    place_of,
)
from celeriac.worker.child.coroutines import CoroutineRunner
from celeriac.worker.child.failures import failure_record
from celeriac.worker.log import tasks as log_tasks

E_CANNOT_JOIN = (
    "a chord follows, whose parts the result store of this worker does not count; set result_backend to one that does, for "
    "instance redis://"
)

_PARENTS_MAX = 200
"""So many parents of a child are recorded: deeper than about twice that no serializer goes."""


class Workflow(Struct, eq=False):
    """The place of one run in its workflow. Made before the body runs, so that links that cannot be understood fail
    the task before it has done anything.
    """

    env: Around
    tasks: Mapping[str, Runnable]
    run: Run
    fields: RequestFields
    links: Links
    messages: tuple[Message, ...] = ()
    """What follows, encoded."""
    records: tuple[Record, ...] = ()
    """Of the tasks that will not run, because this one has not ended well."""
    place: Place | None = None
    """In the header of a chord."""
    children: list[Any] = field(default_factory=list[Any])
    """What was added to the run's children for what follows."""
    headers: list[Header] = field(default_factory=list[Header])
    """Of chords that begin with these messages."""
    binders: list[PlanBuilder] = field(default_factory=list[PlanBuilder])
    """Of the plans that these messages refer to."""
    passed: tuple[str, ...] = ()
    """Pages of plans that nobody needs once this end is committed."""
    known_behind: tuple[Following, Sequence[Any]] | None = None
    """What was last asked of `behind`, and its answer."""

    def succeed(self, value: Any) -> None:
        """Encode what follows a success.

        Raises CeleriacError (EncodeError) that names what cannot be sent, NotImplementedError for a chord that nobody could
        count. The task is a failure then: a step is never left out without a word.
        """
        run, links = self.run, self.links
        if run.retry_calls:  # the repetition carries the workflow on
            return
        if not (links.callbacks or links.next_step):  # only a part of a chord, as most are
            return
        new_id = DerivedIds(self.fields.id, states.SUCCESS)
        followed = after_success(links, value, new_id, None if _is_bound(links) else self.binder(states.SUCCESS))
        self.messages = tuple(self.messages_of(followed.starts))
        self.passed = links.passed
        for handle in followed.children:
            child = _tuple_of(handle)
            run.task.add_trail(child)
            self.children.append(child)

    def take_back(self) -> None:
        """The success that was encoded is none."""
        self.messages, self.records, self.passed = (), (), ()
        self.headers.clear()
        self.binders.clear()
        if self.children:
            kept = self.run.context.children
            kept[:] = [child for child in kept if child not in self.children]
            self.children.clear()

    def end(self, outcome: Outcome) -> None:
        """Encode what follows any other end: for FAILURE, also of a task that was rejected for good, error callbacks are
        called or sent; it and REVOKED end the tasks behind this one in its chain. Raises BackendError if it cannot be read
        now which they are."""
        self.take_back()
        run = self.run
        state = states.FAILURE if outcome.state == states.REJECTED else outcome.state
        error = outcome.error
        if state not in states.PROPAGATE_STATES or error is None or run.retry_calls:
            return
        if run.ended_by is not None:  # the node knows better how it ended, and has that told in another run
            return
        self.records = tuple(self._ended(self.behind(self.fields.chain or ()), state, error, outcome.traceback))
        if state == states.FAILURE:
            token = enter_run(run)
            try:
                self.messages = tuple(
                    self._failed(self.links.errbacks, self.fields.id, run.context, error, outcome.traceback)
                )
            finally:
                leave_run(token)

    def join(self, outcome: Outcome) -> None:
        """After everything else: if the task, or one that will not run because of it, is in the header of a chord, count how
        it ended, and add what follows. Then write the plans of what was begun, and note its chords.

        Raises BackendError if that cannot be done now.
        """
        if self.run.retry_calls:
            return
        token = enter_run(self.run)
        try:
            for item in joined(self, self._ends(outcome)):
                if isinstance(item, Message):
                    self.messages = (*self.messages, item)
                else:
                    self.records = (*self.records, item)
        finally:
            leave_run(token)
        pages = self.pages()
        if pages:
            patiently(partial(self.run.task.plans().write, pages))
        if self.headers:
            patiently(partial(self._counter().expect, self.headers))

    def _ends(self, outcome: Outcome) -> Iterator[End]:
        """The parts of chords that have ended with this run."""
        if outcome.state == states.SUCCESS:
            if self.place is not None:
                yield End(self.place, states.SUCCESS, tuple_if_handle(outcome.value))
            return
        error = outcome.error
        if error is None or outcome.state == states.RETRY or self.run.ended_by is not None:  # the last as in `end`
            return
        if self.place is not None:
            yield End(self.place, states.FAILURE if outcome.state != states.REVOKED else states.REVOKED, error)
        for place in lost_places(self.behind(self.fields.chain or ()), self.fields.reply_to):
            yield End(place, states.FAILURE, error, self.fields.id)

    # what `worker.joining` asks for

    def _counter(self) -> ChordCounter:
        return self.run.task if self.env.counter is None else self.env.counter

    def count(self, part: Part) -> Whole | None:
        """Count a part of a chord."""
        return self._counter().join(part)

    def binder(self, end: str) -> PlanBuilder | None:
        """What makes plans of what follows after this end."""
        if self.env.counter is not None:  # run in place: nothing is stored
            return None
        # Error callbacks of the task and of a chord's body may both be plans.
        binder = self.run.task.binder(DerivedIds(self.fields.id, f"{end} PLAN {len(self.binders)}"))
        if binder is not None:
            self.binders.append(binder)
        return binder

    def pages(self) -> Mapping[str, PlanPage]:
        """Those of plans that are to be written before this end is committed."""
        return {key: page for binder in self.binders for key, page in binder.pages.items()}

    def open(self, following: Following) -> Next:
        """The next step of what follows a chord's header."""
        opened = next_of(following, partial(_turned, self.env, self.run.task, is_patient=True))
        self.passed += opened.passed
        return opened

    def behind(self, following: Following) -> Sequence[Any]:
        """All that follow, as signatures. They are told how this ends, so that their plans are done with."""
        known = self.known_behind
        if known is None or known[0] is not following:
            found = patiently(partial(self.run.task.plans().behind, following, self.env.accept))
            known = self.known_behind = (following, [plain(each) for each in found.signatures])
            self.passed += found.pages
        return known[1]

    def body_failed(self, place: Place, error: BaseException) -> Iterator[Record | Message]:
        """What is told of the body of a chord that is not run."""
        told = f"{type(error).__name__}: {error}\n"
        yield from self._ended(self.behind(place.following), states.FAILURE, error, told)
        try:
            body = self.open(place.following).node
        except DecodeError:  # nobody knows what it would have been
            return
        for leaf in first_tasks(body):
            task_id = str(leaf.options.get("task_id"))
            context = Context(id=task_id, task=leaf.task, args=list(leaf.args), kwargs=dict(leaf.kwargs))
            yield from self._failed(leaf.errlinks, task_id, context, error, told)

    def messages_of(self, begun: Iterable[StartAction]) -> list[Message]:
        """The messages of what begins; chords among it are noted when the run has ended. Raises CeleriacError,
        NotImplementedError."""
        messages: list[Message] = []
        headers: list[Header] = []
        for start in begun:
            if isinstance(start, BeginChord):
                if not self._counter().can_join():
                    raise NotImplementedError(E_CANNOT_JOIN)
                headers.append(header_of(start, self.env.serializer, self.env.results.expires_s))
            else:
                messages += self._encoded(start)
        self.headers += headers
        return messages

    def _encoded(self, send: SendCall) -> Sequence[Message]:
        leaf = send.leaf
        try:
            return self.run.task.follow_ups(leaf.task, leaf.args, leaf.kwargs, options_of(send))
        except Exception as exc:
            cls = EncodeError if isinstance(exc, EncodeError) else CeleriacError
            raise cls(f"{leaf.task}, which follows, cannot be sent: {format_exception(exc)}") from exc

    def _ended(
        self, signatures: Sequence[Any], state: str, error: BaseException, traceback: str | None
    ) -> Iterator[Record]:
        """Records of all tasks that will not run."""
        results, now = self.env.results, self.env.clock.wall()
        seen = {self.fields.id}
        for signature in signatures:
            for task_id, options in iter_task_ids(signature):
                if task_id not in seen:
                    seen.add(task_id)
                    group, reply_to = options.get("group_id"), options.get("reply_to")
                    head = RecordHead(
                        task_id,
                        group if isinstance(group, str) else None,
                        expires_s=results.expires_s,
                        reply_to=reply_to if isinstance(reply_to, str) else "",
                        serializer=self.env.serializer,
                    )
                    yield failure_record(head, error, traceback, now, state, results.body_bytes_max)

    def _failed(
        self,
        errbacks: Sequence[Node],
        failed_id: str,
        context: Context,
        error: BaseException,
        traceback: str | None,
    ) -> Iterator[Message]:
        """Call the error callbacks that are called in place; the messages of the others."""
        sent: list[Node] = []
        for errback in errbacks:
            task = self._called(errback)
            if task is not None and isinstance(errback, Leaf):
                self._call(task, errback, context, error, traceback)
            else:
                sent.append(errback)
        try:
            new_id = DerivedIds(failed_id, states.FAILURE)
            begun = errback_starts(sent, failed_id, self.links.reply_to, new_id, self.binder(states.FAILURE))
        except Exception as exc:  # noqa: BLE001 - told; the task has failed all the same
            log_tasks.errback_failed(self.fields, "all of them", exc)
            return
        for start in begun:
            try:
                messages = self.messages_of([start])
            except Exception as exc:  # noqa: BLE001 - as above; the others are sent
                name = start.leaf.task if isinstance(start, SendCall) else "a chord"
                log_tasks.errback_failed(self.fields, name, exc)
            else:
                yield from messages

    def calls_in_place(self) -> bool:
        """True if a failure has error callbacks that are called, not sent."""
        return any(self._called(errback) is not None for errback in self.links.errbacks)

    def _called(self, errback: Node) -> Runnable | None:
        """The task that is called for this error callback; None if it is sent."""
        if not isinstance(errback, Leaf):
            return None
        task = self.tasks.get(errback.task)
        return task if task is not None and task.takes_errors(errback) else None

    def _call(
        self, task: Runnable, errback: Leaf, context: Context, error: BaseException, traceback: str | None
    ) -> None:
        given = () if errback.immutable else (context, error, traceback)
        try:
            value = task(*given, *errback.args, **errback.kwargs)
            if type(value) is CoroutineType:
                _run(value)
        except self.run.propagates:
            raise
        except BaseException as exc:  # noqa: BLE001 - user code; the task has failed already
            log_tasks.errback_failed(self.fields, errback.task, exc)


def _is_bound(links: Links) -> bool:
    """True if one task follows, with a bookmark behind it or nothing: then there is nothing to make a plan of."""
    rest = links.rest
    is_plan = not rest or (len(rest) == 1 and type(rest[0]) is dict and MARK in rest[0])
    return is_plan and not links.callbacks and isinstance(links.next_step[0], Leaf)


def _run(coroutine: CoroutineType[Any, Any, Any]) -> None:
    runner = CoroutineRunner()
    try:
        runner(coroutine)
    finally:
        runner.close()


def read_workflow(
    env: Around, tasks: Mapping[str, Runnable], run: Run, fields: RequestFields, *, is_patient: bool = False
) -> Workflow:
    """What a message says about what follows its task.

    Raises DecodeError for what cannot be understood, NotImplementedError for a part of a chord that nobody could count,
    BackendUnavailable if it lies in a result store that is away; `is_patient`: for long.
    """
    callbacks = tuple(node_of(signature) for signature in fields.callbacks or ())
    errbacks = tuple(node_of(signature) for signature in fields.errbacks or ())
    links, place = Links(callbacks, errbacks, reply_to=fields.reply_to), None
    if fields.chain:
        following = next_of(fields.chain, partial(_turned, env, run.task, is_patient=is_patient))
        links = Links(callbacks, errbacks, (following.node,), following.rest, following.passed, fields.reply_to)
    if fields.chord:
        if not (run.task if env.counter is None else env.counter).can_join():
            raise NotImplementedError(
                "the message belongs to a chord, whose parts this result store does not count; revive it where one does"
            )
        if fields.group:
            place = place_of(fields.id, fields.group, fields.group_index, fields.chord, fields.reply_to)
            run.task.plans().renew(place.following, env.clock.wall())
    return Workflow(env, tasks, run, fields, links, place=place)


def _turned(env: Around, task: Runnable, following: Following, *, is_patient: bool) -> NextStep:
    turn = partial(task.plans().turn, following, env.accept, env.clock.wall())
    return patiently(turn) if is_patient else turn()


def hopeless_workflow(env: Around, tasks: Mapping[str, Runnable], run: Run, fields: RequestFields) -> Workflow:
    """The same for links that cannot be read: what waits for the tasks behind this one is told as far as it can be."""
    place = None
    if fields.chord and fields.group:
        with suppress(DecodeError):
            place = place_of(fields.id, fields.group, fields.group_index, fields.chord, fields.reply_to)
    links = Links(errbacks=tuple(_readable(fields.errbacks)), reply_to=fields.reply_to)
    return Workflow(env, tasks, run, fields, links, place=place)


def _readable(signatures: Sequence[Any] | None) -> Iterator[Node]:
    for signature in signatures or ():
        try:
            yield node_of(signature)
        except DecodeError:
            continue


def _tuple_of(handle: Handle) -> tuple[Any, Any]:
    """A result as it is recorded among children, with the nearest of its parents: their form nests."""
    line = [handle]
    while line[-1].parent is not None and len(line) <= _PARENTS_MAX:
        line.append(line[-1].parent)
    told: tuple[Any, Any] | None = None
    for one in reversed(line):
        members = None if one.members is None else [_tuple_of(member) for member in one.members]
        told = (one.id, told), members
    assert told is not None
    return told
