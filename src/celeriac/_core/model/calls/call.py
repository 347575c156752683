"""A task call before it is encoded (`Call`) and after it has been decoded (`RequestFields`).

In the sender, `celeriac._core.rules.prepare` builds a `Call` from the caller's arguments and options, and
`celeriac._core.wire` encodes it as a `Message`, which is what a broker stores. In a worker's child, the same package
decodes the message into `RequestFields`, from which the task gets its arguments and its `request`.

Both are plain data, and most of their fields have the names of Celery's message headers. They are separate classes
because some fields exist on only one side: a sender names a serializer and an exchange, whereas a worker sees a content
type and the protocol version.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, Union

from msgspec import Struct
from msgspec.structs import replace

from celeriac._core.model.calls.hidden import SECRETS, SecretSignatures, masked_reprs
from celeriac._core.model.message import Priority, Routing
from celeriac._core.model.workflows.canvas import Expression

Signature = Mapping[str, Any]
"""A signature in its wire form: ``task, args, kwargs, options, subtask_type, immutable``."""

Linked = Union[Signature, Expression]
"""A callback or chain step. Encoding converts an expression to its wire form."""


class Call(Struct, frozen=True, gc=False, kw_only=True):
    """One call of a task with all its options worked out, ready to be encoded.

    Naive datetimes are read as UTC. The caller must not change `args`, `kwargs` or the other containers while the call
    is in use.
    """

    id: str
    task: str
    queue: str
    args: Sequence[Any] = ()
    kwargs: Mapping[str, Any] = {}
    eta: datetime | None = None
    expires: datetime | None = None
    priority: Priority = None
    serializer: str = "json"
    compression: str | None = None
    """The compression's name or MIME type, or None for no compression."""
    retries: int = 0
    time_limit_s: float | None = None
    soft_time_limit_s: float | None = None
    root_id: str | None = None
    """The id of the workflow's first task. None means this task."""
    parent_id: str | None = None
    group: str | None = None
    group_index: int | None = None
    shadow: str | None = None
    argsrepr: str | None = None
    """The text that logs show for `args`. With None, the encoder generates it."""
    kwargsrepr: str | None = None
    origin: str = ""
    ignore_result: bool | None = None
    replaced_task_nesting: int = 0
    stamped_headers: Sequence[str] | None = None
    stamps: Mapping[str, Any] = {}
    headers: Mapping[str, Any] = {}
    """Custom headers. They are sent with the protocol's headers and cannot replace `task`, `id` or `compression`."""
    reply_to: str = ""
    callbacks: Sequence[Linked] | None = None
    errbacks: Sequence[Linked] | None = None
    chain: Sequence[Linked] | None = None
    """The remaining chain steps in reverse order: the next task is the last item."""
    chord: Linked | None = None
    properties: Mapping[str, Any] = {}
    """Additional message properties from the caller."""
    exchange: str = ""
    """The exchange to publish to. If empty, the message goes directly to `queue`."""
    routing_key: str = ""
    lane: str = ""
    ordered: bool = False
    """See `Message.lane` and `Message.ordered`."""
    routing: Routing | None = None
    """See `Message.routing`."""
    confirm_publish: bool | None = None
    """See `Message.confirm_publish`."""
    cancel_scope: str | None = None
    """Which revocations apply to the call; see `celeriac._core.model.marks.cancel_scope`."""


class RequestLabels(Struct, frozen=True, gc=False):
    """The few headers that a worker needs to store and log the success of a task.

    A child decodes only these if nothing has needed the whole `RequestFields`. Each field is the header of its name.
    """

    id: str
    task: str
    shadow: str | None = None
    group: str | None = None
    parent_id: str | None = None
    argsrepr: str = ""
    kwargsrepr: str = ""

    def shown_reprs(self) -> tuple[str, str]:
        """Return `argsrepr` and `kwargsrepr` as people may read them."""
        return SECRETS.in_reprs(self.argsrepr, self.kwargsrepr)


class RequestFields(Struct, frozen=True, gc=False):
    """The decoded contents of a task message, from which a worker runs the task and builds its `request`.

    Datetimes are as they were sent; a naive one is in UTC.
    """

    id: str
    task: str
    queue: str
    args: Sequence[Any] = ()
    kwargs: Mapping[str, Any] = {}
    eta: datetime | None = None
    expires: datetime | None = None
    priority: Priority = None
    content_type: str = "application/json"
    content_encoding: str = "utf-8"
    compression: str | None = None
    """The value of the compression header: usually a MIME type, rarely a name."""
    retries: int = 0
    time_limit_s: float | None = None
    soft_time_limit_s: float | None = None
    root_id: str | None = None
    parent_id: str | None = None
    group: str | None = None
    group_index: int | None = None
    shadow: str | None = None
    argsrepr: str = ""
    kwargsrepr: str = ""
    origin: str = ""
    ignore_result: bool | None = None
    replaced_task_nesting: int = 0
    stamped_headers: Sequence[str] | None = None
    stamps: Mapping[str, Any] = {}
    headers: Mapping[str, Any] = {}
    """The caller's custom headers, without those of the protocol."""
    reply_to: str = ""
    callbacks: Sequence[Signature] | None = None
    errbacks: Sequence[Signature] | None = None
    chain: Sequence[Signature] | None = None
    chord: Signature | None = None
    properties: Mapping[str, Any] = {}
    lang: str = ""
    """The language that the producer's library declares."""
    protocol: int = 2
    """The version of the message protocol: 1 or 2."""
    lane: str = ""
    """The lane that the broker has delivered the message from."""
    routing: Routing | None = None
    """The exchange and the routing key that the sender used, or None if it named only the queue."""
    cancel_scope: str | None = None
    """See `Call.cancel_scope`."""
    masked_reprs: tuple[str, str] | None = None
    """The texts of the arguments that a worker shows, if it takes the task's parameters to mask them."""

    def shown_reprs(self) -> tuple[str, str]:
        """Return `argsrepr` and `kwargsrepr` as people may read them."""
        return self.masked_reprs or SECRETS.in_reprs(self.argsrepr, self.kwargsrepr)

    def with_masked_signatures(self, signatures: SecretSignatures) -> RequestFields:
        """Return these fields with `masked_reprs`, if their arguments may have one of the signatures."""
        if not signatures.may_be_in(self.argsrepr, self.kwargsrepr):
            return self
        return replace(self, masked_reprs=masked_reprs(signatures.hidden_of, self.task, self.argsrepr, self.kwargsrepr))

    @property
    def is_linked(self) -> bool:
        """Whether the message has callbacks, error callbacks, a chain or a chord."""
        return bool(self.callbacks or self.errbacks or self.chain or self.chord)
