"""The Amazon SQS broker: ``sqs://`` or ``sqs://KEY:SECRET@[host:port]``, on boto3.

The body of an SQS message is Celery's JSON envelope. Celery encodes it with base64 once more, and reads both forms.

A queue's *redrive policy* moves a message to a dead-letter queue after a number of receives. SQS counts every receive,
also if the worker requeues the message although its task has not failed, for example because it has not started it. In
that case the worker requeues it as a copy, whose count starts anew. On a FIFO queue a copy would lose its position, so
the worker keeps the message in its own process where it can. `SqsBroker._requeue` lists the cases.

Each message of a FIFO queue belongs to a *message group*. SQS delivers a group in order, and delivers none of its
further messages while one is claimed. On a standard queue, the group holds the lane of the message, so that tenants are
served fairly.
"""

from __future__ import annotations

import base64
import binascii
import json
import math
import re
import threading
import time
import uuid
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from http import HTTPStatus
from typing import Any, NamedTuple, cast

from botocore import exceptions  # pyright: ignore[reportMissingImports]
from botocore.config import Config  # pyright: ignore[reportMissingImports]
from msgspec import structs

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.marks.attempts import Cause, after
from celeriac._core.model.message import Bury, Depth, Receipt, Requeue
from celeriac._core.model.stores.requirements import BrokerUsage, Requirements, Resource
from celeriac._core.model.stores.unknown_errors import mark_unknown
from celeriac._core.model.stores.urls import netloc, parse_url
from celeriac._core.runtime.batches import batched_by_size
from celeriac._core.wire.envelope import Envelope
from celeriac.adapters.base.errors import QueueDenied, StoreRejected, StoreUnavailable
from celeriac.adapters.base.state_failures import QueueAddresses
from celeriac.adapters.base.tls import parse_tls_options
from celeriac.adapters.simple.aws import CREDENTIAL_ERRORS, classify, error_code, make_session
from celeriac.adapters.simple.broker import HOLD_S_MAX
from celeriac.adapters.simple.dead_letters import DEAD_QUEUE, PARKED_QUEUE
from celeriac.adapters.simple.long_polls import LongPollBroker
from celeriac.adapters.simple.queues import QueueItem, Received, Traits, receive_in_batches
from celeriac.adapters.simple.unacked import UnackedMessage

_BYTES_MAX = 1024 * 1024
"""The limit of one message, and of all messages in a batch."""
_BATCH = 10
_RETENTION_S = 14 * 86400
_VISIBILITY_S = 1800
_HIDDEN_S_MAX = 12 * 3600 - 30
"""SQS refuses to hide a message beyond 12 hours from its receive. The margin is for the time of the request."""
_DEDUPLICATION_ID = "MessageDeduplicationId"
_POLICY_CACHE_S = 60.0
_CONNECTIONS_MAX = 100
_TRAITS = Traits(
    "sqs",
    "replicas",
    delay_max_s=900.0,
    message_bytes_max=_BYTES_MAX,
    poll_s=1.0,
    prefetch_scale=10.0,
    fair_lanes=True,
    has_passing_errors=True,
)
_TASK_QUEUES_ONLY = re.compile(r"Redrive|Fifo|Deduplication")
"""The creation attributes that are not given to the queues of dead letters.

Listing dead letters receives them, which a redrive policy would count. And those queues are never FIFO queues.
"""
_NO_QUEUE = re.compile(r"NonExistentQueue|QueueDoesNotExist")
_NOT_ALLOWED = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]")
_COUNTS = ("ApproximateNumberOfMessages", "ApproximateNumberOfMessagesDelayed", "ApproximateNumberOfMessagesNotVisible")
_MESSAGE_ACTIONS = (
    "sqs:SendMessage",
    "sqs:ReceiveMessage",
    "sqs:DeleteMessage",
    "sqs:ChangeMessageVisibility",
    "sqs:GetQueueAttributes",
)
_DENIABLE = frozenset({"GetQueueUrl", "CreateQueue", "GetQueueAttributes", "SendMessageBatch", "ReceiveMessage"})
"""The requests whose denial concerns only one queue, so that a worker goes on with its other queues.

Deleting and renewing are not among them. If a worker went on without those rights, further tasks would run twice.
"""
_PARTITIONS = {"cn-": "aws-cn", "us-gov-": "aws-us-gov"}


class _Policy(NamedTuple):
    """What a queue does with a message that is not deleted."""

    redrives: bool
    visibility_s: int
    read_at: float


class _Handle(str):
    """A receipt handle, the group of its message, and the monotonic time at which its receive began."""

    __slots__ = ("group", "received_at")
    group: str
    received_at: float


class _EntryFailed(StoreUnavailable):
    """SQS has answered that it could not store an entry of a batch."""


class SqsBroker(LongPollBroker):
    """Standard and FIFO queues, with Celery's queue names and transport options.

    Without keys in the URL, boto3 finds the credentials, such as those of an IAM role.
    """

    default_lease_s = 30.0
    handles_tls_options = True

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        parsed = parse_url(url)
        self._keys_in_url = {"aws_access_key_id": parsed.user, "aws_secret_access_key": parsed.password}

        self._endpoint = None
        wants_tls = parse_tls_options(url, options, supported=()) is not None  # boto3 has AWS_CA_BUNDLE
        if parsed.host:
            port = parsed.port or options.get("port")
            is_secure = options.get("is_secure")
            scheme = "https" if wants_tls or is_secure or (is_secure is None and port in {None, 443}) else "http"
            self._endpoint = f"{scheme}://{netloc(parsed.host, port)}"

        self._region = options.get("region") or make_session().region_name or "us-east-1"
        self._prefix = str(options.get("queue_name_prefix") or "")
        self._predefined: Mapping[str, Mapping[str, Any]] = options.get("predefined_queues") or {}
        self._urls: dict[str, str] = {}
        self._clients: dict[tuple[Any, ...], tuple[Any, float]] = {}
        """By region, wait and keys, a client and the monotonic time at which it needs new credentials."""
        self._creating = threading.Lock()
        self._policies: dict[str, _Policy] = {}
        self._unblocked: set[str] = set()
        """FIFO queues in which a group may have become free. A long poll that began earlier may miss that."""

        super().__init__(url, options, _TRAITS, f"sqs://{parsed.host or ''}/{self._region}/{self._prefix}")
        if self.failures is not None and self._predefined:
            # By queue, because the processes of one app may list different ones.
            arns = {self._arn(name) for name, entry in self._predefined.items() if entry.get("url")}
            self.failures.addresses = QueueAddresses(arns, self._arn)

    def _connect(self) -> None:
        self._clients = {}
        self._creating = threading.Lock()
        # Test the connection, except with predefined queues, whose IAM policies often allow only sending and receiving.
        if not self._predefined:
            with suppress(QueueDenied), self._translating():  # the server answers, and may allow other queues
                self._find(DEAD_QUEUE)

    def _disconnect(self) -> None:
        for client, _ in list(self._clients.values()):
            client.close()

    def _translate(self, exc: Exception) -> type[CeleriacError]:
        if _NO_QUEUE.search(error_code(exc)):
            self._urls.clear()  # it was deleted, so the retry creates it
        if isinstance(exc, exceptions.NoCredentialsError):
            self._clients = {}  # a client looks for credentials only when it is created
        if "AccessDenied" in error_code(exc) and cast("Any", exc).operation_name in _DENIABLE:
            return QueueDenied
        return classify(exc)

    def _was_not_sent(self, exc: BaseException) -> bool:
        if isinstance(exc, exceptions.ClientError):  # such as throttling, or a queue that was deleted
            response = cast("Any", exc).response
            return bool(response["ResponseMetadata"]["HTTPStatusCode"] < HTTPStatus.INTERNAL_SERVER_ERROR)
        not_connected = (exceptions.EndpointConnectionError, exceptions.ConnectTimeoutError)
        return isinstance(exc, (_EntryFailed, *not_connected, *CREDENTIAL_ERRORS))

    def notices(self) -> Sequence[str]:
        """Return the notices to log when a worker starts."""
        missing = [self._name(queue) for queue in (DEAD_QUEUE, PARKED_QUEUE) if not self._entry(queue)]
        if not (self._predefined and missing):
            return super().notices()
        notice = (
            f"predefined_queues lacks {' and '.join(missing)}, so dead letters return to their queue after its "
            "visibility timeout, until its redrive policy removes them; add them, or such a policy"
        )
        return [*super().notices(), notice]

    def requirements(self, usage: BrokerUsage) -> Requirements:
        """Return the queues that an app needs, and an IAM policy for them."""
        purposes = {source: "tasks" for queue in usage.queues for source in self._sources(queue)}
        purposes |= {DEAD_QUEUE: "dead letters", PARKED_QUEUE: "unknown tasks"}

        actions: tuple[str, ...] = _MESSAGE_ACTIONS
        if self._predefined:
            by_arn = {self._arn(name): "tasks" for name in self._predefined}
            by_arn |= {self._arn(queue): purpose for queue, purpose in purposes.items() if self._entry(queue)}
        else:
            by_arn = {self._arn(queue): purpose for queue, purpose in purposes.items()}
            if usage.has_direct_queues:
                # With worker_direct, each worker also has a queue of its own, whose name ends with ".dq2".
                by_arn[f"{self._arn('')}*-dq2*"] = "tasks"
            actions += ("sqs:GetQueueUrl", "sqs:CreateQueue")
            if self.options.get("queue_tags"):
                actions += ("sqs:TagQueue",)

        resources = [Resource("queue", arn.rpartition(":")[2], actions, purpose) for arn, purpose in by_arn.items()]
        statements = [{"Effect": "Allow", "Action": actions, "Resource": list(by_arn)}]
        if not self._predefined:
            resources.append(Resource("account", "*", ("sqs:ListQueues",), "listing queues"))
            statements.append({"Effect": "Allow", "Action": ["sqs:ListQueues"], "Resource": ["*"]})
        return Requirements(resources, json.dumps({"Version": "2012-10-17", "Statement": statements}, indent=2))

    def _arn(self, queue: str) -> str:
        """Return the name of a queue in IAM policies. Only the URL of a predefined queue tells its account.

        The name of any other queue looks like ``arn:aws:sqs:us-east-1:*:mail``.
        """
        entry = self._entry(queue)
        account, name = f"/{entry['url']}".split("/")[-2:] if entry else ("*", self._name(queue))
        region = entry.get("region") or self._region
        partition = next((each for start, each in _PARTITIONS.items() if region.startswith(start)), "aws")
        return f"arn:{partition}:sqs:{region}:{account}:{name}"

    # ---------------------------------------------------------------- clients and queues

    def _name(self, queue: str) -> str:
        name = self._prefix + queue
        stem = name.removesuffix(".fifo")
        return re.sub(r"[^A-Za-z0-9_-]", "_", stem.replace(".", "-")) + name[len(stem) :]

    def _entry(self, queue: str) -> Mapping[str, Any]:
        """Return a queue's entry in the option ``predefined_queues``, or an empty mapping."""
        return self._predefined.get(self._name(queue)) or self._predefined.get(queue) or {}

    def _client(self, queue: str, wait_s: int = 0) -> Any:
        entry = self._entry(queue)
        keys = self._keys_in_url
        if entry.get("access_key_id"):
            keys = {"aws_access_key_id": entry["access_key_id"], "aws_secret_access_key": entry["secret_access_key"]}
        region = entry.get("region") or self._region
        identity = (region, wait_s, *keys.values())
        with self._creating:  # boto3 sessions are not thread-safe, unlike their clients
            client, until = self._clients.get(identity, (None, 0.0))
            if time.monotonic() >= until:
                client, until = self._clients[identity] = self._new_client(region, keys, wait_s)
        return client

    def _new_client(self, region: str, keys: Mapping[str, Any], wait_s: int) -> tuple[Any, float]:
        """Return a client, and the monotonic time at which it needs new credentials."""
        limits = {"connect_timeout": self.timeout_s, "read_timeout": self.timeout_s}
        # `_repeating` takes the place of botocore's retries, which have no deadline and ignore single entries.
        settings = {**limits, "retries": {"total_max_attempts": 1}, "max_pool_connections": _CONNECTIONS_MAX}
        config = Config(**{**settings, **self.options.get("client-config", {})})
        if wait_s:
            config = config.merge(Config(read_timeout=wait_s + self.timeout_s))

        session = make_session(region_name=region, **keys)
        until = math.inf
        if role := self.options.get("sts_role_arn"):
            life_s = int(self.options.get("sts_token_timeout", 900))
            until = time.monotonic() + life_s - max(60, self.options.get("sts_token_buffer_time", 0))
            sts = session.client("sts", config=config)
            got = sts.assume_role(RoleArn=role, RoleSessionName="Celery", DurationSeconds=life_s)["Credentials"]
            session = make_session(
                aws_access_key_id=got["AccessKeyId"],
                aws_secret_access_key=got["SecretAccessKey"],
                aws_session_token=got["SessionToken"],
                region_name=region,
            )
        return session.client("sqs", endpoint_url=self._endpoint, config=config), until

    def _find(self, queue: str) -> str | None:
        """Return the URL of a queue, or None if it does not exist."""
        if self._predefined:
            return self._entry(queue).get("url")
        if queue not in self._urls:
            try:
                self._urls[queue] = self._client(queue).get_queue_url(QueueName=self._name(queue))["QueueUrl"]
            except exceptions.ClientError as exc:
                if not _NO_QUEUE.search(error_code(exc)):
                    raise
        return self._urls.get(queue)

    def _url(self, queue: str) -> str:
        """Return the URL of a queue, which is created if necessary."""
        url = self._find(queue)
        name = self._name(queue)
        if url is None:
            if self._predefined:
                raise QueueDenied(f"the queue {name!r} is not in the transport option predefined_queues; add it")
            given = self.options.get("sqs-creation-attributes", {})
            if queue in {DEAD_QUEUE, PARKED_QUEUE}:
                given = {key: value for key, value in given.items() if not _TASK_QUEUES_ONLY.search(key)}

            attributes = {
                "VisibilityTimeout": str(int(self.options.get("visibility_timeout") or _VISIBILITY_S)),
                "MessageRetentionPeriod": str(_RETENTION_S),
                **({"FifoQueue": "true"} if name.endswith(".fifo") else {}),
                **given,
            }
            tags = {"tags": self.options["queue_tags"]} if self.options.get("queue_tags") else {}
            url = self._client(queue).create_queue(QueueName=name, Attributes=attributes, **tags)["QueueUrl"]
            self._urls[queue] = url
        return str(url)

    def _queues(self) -> Iterable[str]:
        names: Iterable[str] = self._predefined
        prefix = self._name("")
        if not self._predefined:
            pages = self._client("").get_paginator("list_queues").paginate(QueueNamePrefix=prefix)
            names = [url.rpartition("/")[2] for page in pages for url in page.get("QueueUrls", ())]
        return [name.removeprefix(prefix) for name in names]

    def _check_visible(self, queue: str) -> None:
        self._count(queue)

    def _listed_name(self, queue: str) -> str:
        return self._name(queue).removeprefix(self._name(""))

    def _delay_max_s(self, queue: str) -> float:
        return 0.0 if queue.endswith(".fifo") else math.inf

    def _policy(self, queue: str) -> _Policy:
        policy = self._policies.get(queue)
        if policy is None or time.monotonic() > policy.read_at + _POLICY_CACHE_S:
            try:
                found = self._attributes(queue, ["All"])
            except exceptions.ClientError as exc:
                if "AccessDenied" not in error_code(exc):
                    raise
                found = {}  # the role may only send and receive
            visibility_s = found.get("VisibilityTimeout") or self.options.get("visibility_timeout") or _VISIBILITY_S
            policy = _Policy(bool(found.get("RedrivePolicy")), int(visibility_s), time.monotonic())
            self._policies[queue] = policy
        return policy

    def _attributes(self, queue: str, names: Sequence[str]) -> Any:
        return self._client(queue).get_queue_attributes(QueueUrl=self._url(queue), AttributeNames=names)["Attributes"]

    # ---------------------------------------------------------------- requeueing and burying

    def _bury(self, unacked: UnackedMessage, verdict: Bury) -> bool:
        """Move a message to the queue of dead letters, or requeue it unchanged. Return whether it was still held.

        It is requeued if that queue is not among the predefined ones, or if its task has failed or rejected it and its
        own queue has a redrive policy.
        """
        has_queue = not self._predefined or self._entry(PARKED_QUEUE if verdict.parked else DEAD_QUEUE)
        if has_queue and not (verdict.by_task and self._policy(unacked.source).redrives):
            return super()._bury(unacked, verdict)
        return self._make_visible(unacked, self._policy(unacked.source).visibility_s)

    def _requeue(self, unacked: UnackedMessage, verdict: Requeue) -> bool:
        """Requeue a delivered message. The first case that applies decides how.

        - The task has asked for it or has reached its time limit, under a redrive policy: unchanged, so that the policy
          counts the failure.
        - The message has no position in a FIFO group: as a copy.
        - There is nothing to record, and no policy would count the receive: unchanged.
        - Otherwise in this process, which preserves its position in the group.
        """
        if verdict.cause in {Cause.REQUEUED, Cause.TIME_LIMIT} and self._policy(unacked.source).redrives:
            return self._make_visible(unacked, verdict.after_s)
        if not _is_in_order(unacked):
            return super()._requeue(unacked, verdict)
        if verdict == Requeue() and not self._policy(unacked.source).redrives:
            return self._make_visible(unacked, 0.0)

        # A copy would go to the end of its group, so this process delivers the message again.
        receipt = Receipt(next(self._keys), unacked.receipt.attempt + 1)
        old = unacked.envelope
        history = after(old.history, verdict.interruption)
        kept = replace(
            unacked,
            received=unacked.received._replace(deliveries=1),  # the envelope includes the lost deliveries
            envelope=old._replace(attempts=receipt.attempt, crashes=old.crashes + verdict.crashed, history=history),
            receipt=receipt,
            claimed_at=time.monotonic(),
            due_at=time.time() + verdict.after_s,
        )
        with self._lock:
            self._undelivered.add(kept)
        return True

    def _requeue_undelivered(self, messages: Sequence[UnackedMessage]) -> None:
        """Requeue undelivered messages: those in a FIFO group unchanged, and the others as copies."""
        for unacked in filter(_is_in_order, messages):
            self._make_visible(unacked, 0.0)
        super()._requeue_undelivered([one for one in messages if not _is_in_order(one)])

    def _is_overdue(self, unacked: UnackedMessage, unwanted_s: float) -> bool:
        """Return whether a message that this process holds, and has not delivered, should be requeued.

        It is usually requeued once it has been held and due for `unwanted_s` seconds without the worker taking it.
        A message in a FIFO group is requeued unchanged, so a redrive policy would count its next receive as if its
        task had failed. Under such a policy it is therefore kept for the longest time allowed, `HOLD_S_MAX`.
        """
        if not _is_in_order(unacked):
            return super()._is_overdue(unacked, unwanted_s)
        policy = self._policies.get(unacked.source)
        due_s = min(time.monotonic() - unacked.claimed_at, time.time() - unacked.due_at)
        return due_s > (HOLD_S_MAX if policy is not None and policy.redrives else unwanted_s)

    def _requeue_overdue(self, unwanted_s: float) -> None:
        with self._lock:
            queues = {one.source for one in self._undelivered if _is_in_order(one)}
        for queue in queues:
            self._policy(queue)  # `_is_overdue` runs under the lock, and cannot ask
        super()._requeue_overdue(unwanted_s)

    def _make_visible(self, unacked: UnackedMessage, after_s: float) -> bool:
        """Requeue a message unchanged: SQS delivers it again, or redrives it, after `after_s` seconds."""
        # For each message, the state store counts the runs that have not ended: the earlier ones whose workers were
        # lost (`lost_runs`), plus one while it runs here. The next delivery takes each of them for a crash, so the
        # count is set back to exclude this run.
        if unacked.receipt.key in self._running:
            self._store_runs(unacked, unacked.lost_runs)

        handle = unacked.received.handle
        left_s = max(0.0, handle.received_at + _HIDDEN_S_MAX - time.monotonic())
        return not self._renew(unacked.source, [handle], min(after_s, left_s))

    # ---------------------------------------------------------------- messages

    def _send(self, queue: str, messages: list[QueueItem]) -> None:
        entries = [_entry_of(message, queue.endswith(".fifo")) for message in messages]
        for batch in _batches(entries):
            reply = self._client(queue).send_message_batch(QueueUrl=self._url(queue), Entries=batch)

            # The request succeeds even if single entries fail. The others are then stored.
            failures = reply.get("Failed", ())
            positions = sorted(int(failure["Id"]) for failure in failures)
            messages[: len(batch)] = [messages[at] for at in positions]
            if failures:
                raise _error_of_entries(queue, failures)

    def _decode(self, data: bytes, queue: str) -> Envelope:
        # A retry or the continuation of a durable task copies the properties. With this id, SQS would drop it.
        envelope = super()._decode(data, queue)
        if _DEDUPLICATION_ID.encode() not in envelope.message.properties:
            return envelope

        properties = json.loads(envelope.message.properties)
        properties.pop(_DEDUPLICATION_ID, None)
        encoded = json.dumps(properties).encode() if properties else b""
        return envelope._replace(message=structs.replace(envelope.message, properties=encoded))

    def _move(self, queue: str, handle: Any, target: str, message: QueueItem) -> bool:
        if message.message is not None:  # the envelope has no lane, and the copy must stay in it
            message = message._replace(message=structs.replace(message.message, lane=handle.group))
        return super()._move(queue, handle, target, message)

    def _receive(self, queue: str, limit: int, lease_s: float, wait_s: float) -> Sequence[Received]:
        if queue in self._long_polls and queue not in self._unblocked:
            # A thread of the base class is already waiting for a message of this queue.
            return ()
        self._unblocked.discard(queue)
        # A batch from a FIFO queue may have several messages of a group. They must not run together, and SQS would
        # count a receive for each of them whenever the first one fails.
        size = 1 if queue.endswith(".fifo") else _BATCH
        return receive_in_batches(lambda count: self._receive_batch(queue, count, lease_s), limit, size, lease_s)

    def _receive_waiting(self, queue: str, lease_s: float, wait_s: int) -> Sequence[Received]:
        return self._receive_batch(queue, 1, lease_s, wait_s)

    def _receive_batch(self, queue: str, limit: int, lease_s: float, wait_s: int = 0) -> list[Received]:
        began = time.monotonic()
        reply = self._client(queue, wait_s).receive_message(
            QueueUrl=self._url(queue),
            MaxNumberOfMessages=limit,
            VisibilityTimeout=math.ceil(lease_s),
            WaitTimeSeconds=wait_s,
            AttributeNames=["ApproximateReceiveCount", "MessageGroupId"],
        )

        got: list[Received] = []
        for each in reply.get("Messages", ()):
            count = int(each["Attributes"]["ApproximateReceiveCount"])
            # The base class takes each earlier receive for a delivery that a worker has lost. Under a redrive policy,
            # they may have been failures of the task instead, which the policy limits by itself. A count of 2 still
            # marks the message as redelivered, but reports only one lost delivery.
            if count > 2 and self._policy(queue).redrives:
                count = 2
            handle = _Handle(each["ReceiptHandle"])
            handle.group = each["Attributes"].get("MessageGroupId", "")
            handle.received_at = began
            got.append(Received(handle, _data_of(each["Body"]), count))
        return got

    def _ack(self, queue: str, handles: Sequence[Any]) -> Collection[Any]:
        lost = self._for_handles("delete_message_batch", queue, handles)
        if queue.endswith(".fifo"):
            self._unblocked.add(queue)
            self._wake()
        return lost

    def _renew(self, queue: str, handles: Sequence[Any], lease_s: float) -> Collection[Any]:
        return self._for_handles(
            "change_message_visibility_batch", queue, handles, VisibilityTimeout=math.ceil(lease_s)
        )

    def _for_handles(self, method: str, queue: str, handles: Sequence[Any], **fields: int) -> list[Any]:
        """Call a batch method, and return the handles that SQS does not accept."""
        lost: list[Any] = []
        for batch in _batches([{"ReceiptHandle": handle, **fields} for handle in handles]):
            reply = getattr(self._client(queue), method)(QueueUrl=self._url(queue), Entries=batch)
            for failed in reply.get("Failed", ()):
                if not failed["SenderFault"]:
                    raise mark_unknown(StoreUnavailable(f"SQS failed on a message of {queue!r}: {failed['Code']}"))
                lost.append(batch[int(failed["Id"])]["ReceiptHandle"])
        return lost

    def _count(self, queue: str) -> Depth:
        if self._find(queue) is None:
            return Depth(queue)
        counts = self._attributes(queue, _COUNTS)
        ready, delayed, claimed = (int(counts[name]) for name in _COUNTS)
        return Depth(queue, ready, delayed, claimed)


def _is_in_order(unacked: UnackedMessage) -> bool:
    """Return whether a message has a position in a FIFO group. A delayed one has a group of its own."""
    return unacked.source.endswith(".fifo") and unacked.envelope.message.eta_at is None


def _entry_of(outgoing: QueueItem, is_fifo: bool) -> dict[str, Any]:
    """Return the entry of a ``SendMessageBatch`` request for a message, without its id."""
    text = outgoing.data.decode(errors="replace")
    if text.encode() != outgoing.data or _NOT_ALLOWED.search(text):
        text = base64.b64encode(outgoing.data).decode()

    message = outgoing.message
    properties = json.loads(message.properties or b"{}") if message is not None else {}
    entry = {"MessageBody": text}
    if "MessageGroupId" in properties:
        entry["MessageGroupId"] = str(properties["MessageGroupId"])
    elif message is not None and message.lane and not is_fifo:  # on a FIFO queue, it would change the order
        entry["MessageGroupId"] = message.lane
    if not is_fifo:
        return {**entry, "DelaySeconds": math.ceil(outgoing.delay_s)} if outgoing.delay_s else entry

    if message is not None and (message.eta_at or 0.0) > time.time():
        entry["MessageGroupId"] = uuid.uuid4().hex  # a worker holds it until it is due, which blocks its group
    # SQS would drop a copy that had the caller's id. With the tag, it drops the repetition of a send that it has stored.
    given = properties.get(_DEDUPLICATION_ID) if outgoing.is_new else None
    return {"MessageGroupId": "default", **entry, _DEDUPLICATION_ID: str(given or outgoing.tag or uuid.uuid4())}


def _error_of_entries(queue: str, failures: Sequence[Mapping[str, Any]]) -> CeleriacError:
    """Return the error for the failed entries of a send. It is a rejection only if a repeat can help none of them."""
    passing = [failure for failure in failures if not failure["SenderFault"] or "Throttl" in failure["Code"]]
    failure = (passing or failures)[0]
    text = f"SQS refused a message for {queue!r}: {failure['Code']}: {failure.get('Message', '')}"
    if not passing:
        return StoreRejected(text)
    return _EntryFailed(text) if "Throttl" in failure["Code"] else mark_unknown(_EntryFailed(text))


def _batches(entries: Sequence[dict[str, Any]]) -> Iterator[list[dict[str, Any]]]:
    """Split entries into batches within the limits on number and size, and give them their ids."""
    for batch in batched_by_size(entries, _BATCH, _BYTES_MAX, lambda entry: len(entry.get("MessageBody", "").encode())):
        yield [{**entry, "Id": str(index)} for index, entry in enumerate(batch)]


def _data_of(body: str) -> bytes:
    data = body.encode()
    try:
        return base64.b64decode(data, validate=True)
    except binascii.Error:
        return data
