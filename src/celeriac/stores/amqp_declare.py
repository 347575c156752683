"""Declares queues and exchanges as they are wished for, or finds out what they are like."""

from __future__ import annotations

import logging
import re
import secrets
import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from celeriac.model.entities import Queue
from celeriac.stores.amqp_channel import AmqpChannel, Heard
from celeriac.stores.amqp_errors import NOT_FOUND, PRECONDITION_FAILED, ChannelRefused
from celeriac.stores.amqp_link import AmqpLink
from celeriac.stores.amqp_steps import BindQueue, DeclareExchange, DeclareQueue, Step, declared, queue_steps
from celeriac.stores.faults import StoreMisconfigured, StoreUnavailable
from celeriac.wire.amqp import methods, replies

log = logging.getLogger("celeriac.amqp")

_DIFFERENCES_MAX = 24
"""So many arguments of one queue may be other than ours; a server compares no more."""
_DIFFERENT = re.compile(
    r"inequivalent arg '(?P<name>[^']*)' for queue .*? but current is "
    r"(?:(?P<none>none)|the value '(?P<typed>.*)' of type '(?P<type>\w+)'|'(?P<plain>[^']*)')",
    re.DOTALL,
)
_TYPE = "x-queue-type"
_BUSY_MS_MAX = 24 * 3600 * 1000
"""For so long all workers of a queue may be in long tasks."""
_FILLS_IN = (3, 11)
"""From this version on a virtual host can have a default type of queues."""
_SCRATCH = {_TYPE: "quorum", "x-expires": 60_000, "x-quorum-initial-group-size": 1}
"""On one server alone: to delete a queue takes five seconds while one that has a part in it is away."""
_WRITTEN_S = 1.2
"""A server that is left to itself has written down a new quorum queue by then: 1.0 s was measured on 3.10 and on 4.2."""
_FLAGS = ("durable", "exclusive", "auto_delete")
_NUMBERS = frozenset({"signedint", "unsignedint", "long", "short", "byte", "unsignedbyte", "unsignedshort"})


class KnownQueue(NamedTuple):
    """A queue as it is on the server, whoever declared it."""

    name: str
    kind: str
    """classic or quorum."""
    max_priority: int = 0
    """Its x-max-priority; 0: it knows none."""
    needs_consumer: bool = False
    """True if it goes, with what is in it, when nobody consumes it: at once, or soon after."""
    consumer_arguments: Mapping[str, Any] = {}
    """What a consumer of it is to say."""


class Declarer:
    """Carries out steps on a channel of its own, which it opens anew when the server has closed it. One thread at a time."""

    def __init__(self, link: AmqpLink) -> None:
        self._link = link
        self._channel: AmqpChannel | None = None
        self._is_restricted = False
        """This user may not declare its queues, so it has made none."""

    def do(self, steps: Sequence[Step]) -> None:
        """Carry out all of them, in one write. Raises the server's refusal of the first that cannot be; those behind it
        were not carried out then."""
        channel = self._opened()
        channel.calls([step.frames(channel.number) for step in steps])

    def _opened(self) -> AmqpChannel:
        channel = self._channel
        if channel is None or not channel.is_open:
            channel = self._channel = self._link.open_channel(_ignore)
        return channel

    def flush(self) -> None:
        """Have the quorum queues that were just made outlive a kill of the server. Raises StoreUnavailable.

        RabbitMQ confirms messages for such a queue a second before it writes down which files are that queue's. Killed in
        that second, it comes back with a queue that is empty and that nobody leads. It writes at once when it makes the next
        one, so one is made for that alone.
        """
        # Of few names: the server keeps each in its memory until it ends.
        scratch, channel = f"celeriac.scratch.{secrets.token_hex(2)}", self._opened()
        made = DeclareQueue(scratch, arguments=_SCRATCH).frames(channel.number)
        try:
            channel.calls([made, (methods.queue_delete(channel.number, scratch), replies.QUEUE_DELETE_OK)])
        except (ChannelRefused, StoreMisconfigured):
            time.sleep(_WRITTEN_S)

    def flush_if_new(self, quorums: Sequence[str]) -> None:
        """`flush`, unless all these are in use: a server does not say whether a declaration has made anything."""
        if not self._is_restricted and any(not (found.messages or found.consumers) for found in self.counts(quorums)):
            self.flush()

    def lacks(self, name: str) -> bool:
        """Whether there is no such queue, which the server logs as an error. Raises StoreUnavailable."""
        try:
            self.counts([name])
        except (ChannelRefused, StoreMisconfigured) as refused:
            return isinstance(refused, ChannelRefused) and refused.code == NOT_FOUND
        return False

    def counts(self, names: Sequence[str]) -> list[replies.DeclareOk]:
        """The messages and consumers of each of these queues. Raises StoreFault, also for one that is not there."""
        if not names:
            return []
        channel = self._opened()
        answers = channel.calls([DeclareQueue(name, passive=True).frames(channel.number) for name in names])
        found = [replies.read_method(answer) for answer in answers]  # type: ignore[arg-type]  # these are methods
        return [each for each in found if isinstance(each, replies.DeclareOk)]

    def is_led(self, name: str, within_s: float) -> bool:
        """Whether a quorum queue takes a consumer in time; tried on a channel of its own, which may have to wait for long.
        Raises StoreFault."""
        channel = self._link.open_channel(_ignore)
        try:
            channel.call(methods.basic_consume(channel.number, name, "look"), replies.BASIC_CONSUME_OK, within_s)
        except StoreUnavailable:
            if not self._link.is_open:
                raise
            return False
        finally:
            self._link.drop(channel)
        return True

    def queues(self, entities: Sequence[Queue]) -> list[KnownQueue]:
        """Declare these queues with their exchanges and bindings; those that exist are taken as they are.

        Raises StoreUnavailable; StoreRejected and StoreMisconfigured for what is neither there nor ours to make.
        """
        try:
            self.do([step for entity in entities for step in queue_steps(entity)])
        except (ChannelRefused, StoreMisconfigured):
            # One of them is not as we would have it, or not ours to declare: one at a time, to see which.
            known = [self._queue(entity) for entity in entities]
        else:
            found = self._with_types([declared(entity) for entity in entities])
            known = [_as_known(entity, step) for entity, step in zip(entities, found, strict=True)]
        pairs = zip(entities, known, strict=True)
        self.flush_if_new([each.name for entity, each in pairs if each.kind == "quorum" and not entity.no_declare])
        return known

    def each(self, steps: Sequence[Step]) -> None:
        """Carry out steps one by one: queues that exist are taken as they are, and what else is refused is passed over,
        with a word in the log."""
        for step in steps:
            if isinstance(step, DeclareQueue):
                self._declared(step)
            else:
                self._if_allowed(step)

    def _queue(self, entity: Queue) -> KnownQueue:
        wish = declared(entity)
        before = [step for step in queue_steps(entity) if isinstance(step, DeclareExchange)]
        after = [step for step in queue_steps(entity) if isinstance(step, BindQueue)]
        self.each(before)
        found = self._declared(wish)
        self.each(after)
        return _as_known(entity, self._with_types([found])[0])

    def _with_types(self, found: Sequence[DeclareQueue]) -> list[DeclareQueue]:
        """The same, with the type of queues that were declared without one. A server may have filled in another than
        classic, as its virtual host says, and takes a declaration without a type for the same."""
        unsaid = [step for step in found if _TYPE not in step.arguments and not step.passive]
        if not unsaid or _version(self._link.server) < _FILLS_IN:
            return list(found)
        asked = [step._replace(arguments={**step.arguments, _TYPE: "classic"}) for step in unsaid]
        try:
            self.do(asked)
        except (ChannelRefused, StoreMisconfigured):
            typed = {step.name: self._declared(step) for step in asked}
            return [typed.get(step.name, step) for step in found]
        return list(found)

    def _declared(self, wish: DeclareQueue) -> DeclareQueue:
        """Declare one queue; if it exists with other arguments, those. Raises as `queues`."""
        step = wish
        for _ in range(_DIFFERENCES_MAX):
            try:
                self.do([step])
            except StoreMisconfigured:
                # Who may not declare may use what is there.
                if step.passive:
                    raise
                self._is_restricted = True
                self.do([step._replace(passive=True)])
                return step
            except ChannelRefused as refused:
                if refused.code != PRECONDITION_FAILED or step.passive:
                    raise
                learned = corrected(step, refused.reason)
                if learned is None or learned == step:
                    self.do([step._replace(passive=True)])
                    break
                step = learned
            else:
                break
        if step != wish:
            log.info(
                "queue exists with other arguments and is used as it is",
                extra={"action": "queue.differs", "queue": wish.name, "arguments": dict(step.arguments)},
            )
        return step

    def _if_allowed(self, step: Step) -> None:
        """Carry out what a queue can do without: its exchange may be of another kind, and who may not bind may publish
        to the queue itself."""
        try:
            self.do([step])
        except (ChannelRefused, StoreMisconfigured) as refused:
            log.warning(
                "the server refused a declaration; the queue is used without it: %s",
                refused,
                extra={"action": "queue.unbound", "step": repr(step)},
            )


def corrected(step: DeclareQueue, reason: str) -> DeclareQueue | None:
    """The declaration with what the server's refusal says of the queue that exists; None if it says nothing of use."""
    said = _DIFFERENT.search(reason)
    if said is None:
        return None
    name = said["name"]
    flag: Any = said["plain"] == "true"
    if name in _FLAGS:
        return step._replace(**{name: flag})
    arguments = dict(step.arguments)
    if said["none"]:
        arguments.pop(name, None)
    else:
        value: Any = said["plain"] if said["typed"] is None else said["typed"]
        if (said["type"] in _NUMBERS or isinstance(arguments.get(name), int)) and value.lstrip("-").isdigit():
            value = int(value)
        elif said["type"] == "bool":
            value = value == "true"
        arguments[name] = value
    return step._replace(arguments=arguments)


def _as_known(entity: Queue, found: DeclareQueue) -> KnownQueue:
    """Raises StoreMisconfigured for a stream: what is taken from one stays in it, and who comes later misses what is there."""
    if found.arguments.get(_TYPE) == "stream":
        raise StoreMisconfigured(
            f"queue {found.name!r} is a stream, which keeps what was taken from it: tasks need a classic or a quorum queue; "
            "use another name, or delete it"
        )
    limit = found.arguments.get("x-max-priority")
    return KnownQueue(
        found.name,
        str(found.arguments.get(_TYPE, "classic")),
        limit if isinstance(limit, int) else 0,
        found.exclusive or found.auto_delete or entity.is_broadcast or _expires_soon(found.arguments),
        entity.consumer_arguments or {},
    )


def _expires_soon(arguments: Mapping[str, object]) -> bool:
    """Whether its tasks might outlast a queue that is not consumed while all of its workers are busy."""
    unused_ms = arguments.get("x-expires")
    return isinstance(unused_ms, int) and unused_ms < _BUSY_MS_MAX


def _version(server: Mapping[str, Any]) -> tuple[int, ...]:
    words = str(server.get("version", "")).split(".")
    return tuple(int(word) for word in words[:2] if word.isdigit())


def _ignore(_: Heard) -> None:
    """Nothing is consumed on this channel; the end of it is seen at its next use."""
