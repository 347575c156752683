"""The Azure Storage Queues broker: ``azurestoragequeues://CREDENTIAL@https://ACCOUNT.queue.core.windows.net``.

The text of a message is Celery's JSON envelope. A message stays in its queue, invisible, until it is acknowledged.

To delete a claimed message or renew its lease, the service requires its *pop receipt*, which changes with each receive
and each renewal. The handle of a claim is therefore an `HttpClaim`, whose fields ``id`` and ``receipt`` are kept up to
date.
"""

from __future__ import annotations

import base64
import math
import re
import string
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from http import HTTPStatus
from typing import Any
from urllib.parse import unquote

from azure.core import exceptions  # pyright: ignore[reportMissingImports]
from azure.core.pipeline.transport import RequestsTransport  # pyright: ignore[reportMissingImports]
from azure.storage.queue import QueueServiceClient  # pyright: ignore[reportMissingImports]

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.message import Depth
from celeriac._core.model.stores.urls import netloc, parse_url
from celeriac._core.runtime.batches import batched
from celeriac.adapters.base.errors import StoreLoginRefused, StoreMisconfigured
from celeriac.adapters.simple.azure_clients import REQUEST_LOGGER, classify, find_identity
from celeriac.adapters.simple.broker import SimpleBroker
from celeriac.adapters.simple.dead_letters import DEAD_QUEUE
from celeriac.adapters.simple.http_claims import HttpClaim, failed_handles
from celeriac.adapters.simple.http_pools import close_pools
from celeriac.adapters.simple.queues import QueueItem, Received, Traits, confirming, receive_in_batches

_BYTES_MAX = 64 * 1024
_BATCH = 32
"""The most messages that one request receives or peeks at."""
_INVISIBLE_S_MAX = 7 * 86400
_NEVER_EXPIRES = -1
"""The time to live of a message. By default the service deletes it after seven days."""
_TRAITS = Traits(
    "azurestoragequeues",
    "replicas",
    delay_max_s=_INVISIBLE_S_MAX - 1.0,
    message_bytes_max=_BYTES_MAX,
    has_passing_errors=True,
    detects_lost_leases=True,
    poll_s=1.0,
    depth_counts_all=False,
)
_NOT_HELD = frozenset({"MessageNotFound", "PopReceiptMismatch", "QueueNotFound"})

_PUNCTUATION = str.maketrans(dict.fromkeys(string.punctuation, "-"))
_VALID_NAME = re.compile(r"(?=.{3,63}\Z)[a-z0-9]+(?:-[a-z0-9]+)*")
_STEM_CHARS_MAX = 50
_DIGEST_CHARS = 12

_NOT_IN_XML = re.compile("[\x00-\x08\x0b-\x1f\ufffe\uffff]")
_PACKED = "celeriac-zlib:"
"""The start of a text that holds compressed data in Base85."""
_UNPACKED_BYTES_MAX = 4 * _BYTES_MAX


class AzureQueuesBroker(SimpleBroker):
    """The queues of a storage account, with Celery's names and the transport option ``queue_name_prefix``.

    The credential is an access key, a SAS token, ``DefaultAzureCredential`` or ``ManagedIdentityCredential``.
    """

    default_lease_s = 30.0

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        parsed = parse_url(url)
        self._account_url = parsed.text.rpartition("@")[2].partition("#")[0]
        self._account = parsed.path or str(parsed.host).partition(".")[0]
        self._secret = str(parsed.password)
        self._prefix = str(options.get("queue_name_prefix") or "")
        self._transport: Any = None
        self._service: Any = None
        self._clients: dict[str, Any] = {}
        store_id = f"azurestoragequeues://{netloc(str(parsed.host), parsed.port)}/{self._account}/{self._prefix}"
        super().__init__(url, options, _TRAITS, store_id)

    def _connect(self) -> None:
        self._clients = {}
        self._transport = RequestsTransport(connection_timeout=self.timeout_s, read_timeout=self.timeout_s)
        # `_repeating` takes the place of the SDK's retries, of which the first comes after 15 seconds.
        self._service = QueueServiceClient(
            self._account_url, self._credential(), transport=self._transport, retry_total=0, logger=REQUEST_LOGGER
        )
        with suppress(exceptions.ResourceNotFoundError):
            # This request only tests the address and the credential, so the queue need not exist.
            self._client(DEAD_QUEUE).get_queue_properties()

    def _credential(self) -> Any:
        if "&" in self._secret:  # a SAS token, which is a query string
            return self._secret
        if identity := find_identity(self._secret):
            return identity

        key = unquote(self._secret)
        try:
            base64.b64decode(key, validate=True)
        except ValueError:
            raise StoreMisconfigured(
                "broker_url: the text before the @ must be an access key of the storage account, a SAS token, "
                "DefaultAzureCredential or ManagedIdentityCredential"
            ) from None
        return {"account_name": self._account, "account_key": key}

    def _disconnect(self) -> None:
        close_pools(self._transport.session)
        self._service.close()

    def _translate(self, exc: Exception) -> type[CeleriacError]:
        kind = classify(exc)
        # A SAS token for one queue is refused as a login by all others, so the base class has to tell the two apart.
        return StoreMisconfigured if kind is StoreLoginRefused else kind

    def _was_not_sent(self, exc: BaseException) -> bool:
        status = getattr(exc, "status_code", None)
        if status is None:
            return super()._was_not_sent(getattr(exc, "inner_exception", None) or exc)
        return status < HTTPStatus.INTERNAL_SERVER_ERROR or _error_code(exc) == "ServerBusy"

    # ---------------------------------------------------------------- queues

    def _client(self, queue: str) -> Any:
        if queue not in self._clients:
            self._clients[queue] = self._service.get_queue_client(_valid_name(self._prefix + queue))
        return self._clients[queue]

    def _queues(self) -> Iterable[str]:
        known = {client.queue_name: queue for queue, client in list(self._clients.items())}
        prefix = _simplified(self._prefix)
        names: list[str] = [each.name for each in self._service.list_queues(name_starts_with=prefix or None)]
        return [known.get(name, name.removeprefix(prefix)) for name in names]

    def _listed_name(self, queue: str) -> str:
        return _valid_name(self._prefix + queue).removeprefix(_simplified(self._prefix))

    def _count(self, queue: str) -> Depth:
        client = self._client(queue)
        try:
            ready = len(client.peek_messages(_BATCH))
            # A peek is exact, but shows at most one batch. For a longer queue, the service's count has to do. It is
            # only an estimate of the ready messages, because it includes the delayed and claimed ones.
            if ready == _BATCH:
                return Depth(queue, client.get_queue_properties().approximate_message_count, is_estimate=True)
        except exceptions.ResourceNotFoundError:
            return Depth(queue)
        return Depth(queue, ready)

    # ---------------------------------------------------------------- messages

    def _send(self, queue: str, messages: list[QueueItem]) -> None:
        client = self._client(queue)
        for (message,) in confirming(messages, batched(messages, 1)):
            text = _text_of(message.data)
            times = {"visibility_timeout": math.ceil(message.delay_s), "time_to_live": _NEVER_EXPIRES}
            try:
                client.send_message(text, **times)
            except exceptions.ResourceNotFoundError:
                _create(client)
                client.send_message(text, **times)

    def _receive(self, queue: str, limit: int, lease_s: float, wait_s: float) -> Sequence[Received]:
        return receive_in_batches(lambda count: self._receive_batch(queue, count, lease_s), limit, _BATCH, lease_s)

    def _receive_batch(self, queue: str, limit: int, lease_s: float) -> list[Received]:
        pages = self._client(queue).receive_messages(messages_per_page=limit, visibility_timeout=math.ceil(lease_s))
        try:
            found = list(next(pages.by_page(), ()))
        except exceptions.ResourceNotFoundError:
            return []
        return [
            Received(
                HttpClaim({"id": each.id, "receipt": each.pop_receipt}), _data_of(each.content), each.dequeue_count
            )
            for each in found
        ]

    def _ack(self, queue: str, handles: Sequence[Any]) -> Collection[Any]:
        client = self._client(queue)
        return _not_held(handles, lambda claim: client.delete_message(claim["id"], claim["receipt"]))

    def _renew(self, queue: str, handles: Sequence[Any], lease_s: float) -> Collection[Any]:
        client = self._client(queue)

        def renew(claim: dict[str, Any]) -> None:
            renewed = client.update_message(claim["id"], claim["receipt"], visibility_timeout=math.ceil(lease_s))
            claim["receipt"] = renewed.pop_receipt

        return _not_held(handles, renew)


def _not_held(handles: Sequence[HttpClaim], request: Callable[[dict[str, Any]], object]) -> list[HttpClaim]:
    """Make a request for each claim, and return those whose message is gone or has another receipt."""

    def is_held(claim: dict[str, Any]) -> bool:
        try:
            request(claim)
        except exceptions.HttpResponseError as exc:
            if _error_code(exc) not in _NOT_HELD:
                raise
            return False
        return True

    return failed_handles(handles, is_held)


def _create(client: Any) -> None:
    """Create a queue unless it exists. Raise if one of that name is still being deleted, so that the sender retries."""
    try:
        client.create_queue()
    except exceptions.ResourceExistsError as exc:
        if _error_code(exc) == "QueueBeingDeleted":  # the name is free again after about half a minute
            raise


def _error_code(exc: BaseException) -> str:
    code = getattr(exc, "error_code", "")
    return str(getattr(code, "value", code))


def _valid_name(name: str) -> str:
    """Return Celery's name for a queue. If the service would refuse that, return a similar one with a digest."""
    replaced = name.translate(_PUNCTUATION)
    if _VALID_NAME.fullmatch(replaced):
        return replaced
    stem = _simplified(name)[:_STEM_CHARS_MAX].rstrip("-") or "queue"
    return f"{stem}-{sha256(name.encode(errors='replace')).hexdigest()[:_DIGEST_CHARS]}"


def _simplified(name: str) -> str:
    return re.sub(r"[^a-z0-9]+", "-", name.lower()).lstrip("-")


def _text_of(data: bytes) -> str:
    """Return the text of a message. Data is packed if XML cannot hold it, or if it has outgrown the size limit.

    The latter happens when a message that Celery sent at the limit gets counters or becomes a dead letter.
    """
    text = data.decode(errors="replace")
    if len(data) <= _BYTES_MAX and text.encode() == data and not _NOT_IN_XML.search(text):
        return text
    return _PACKED + base64.b85encode(zlib.compress(data)).decode()


def _data_of(text: str | None) -> bytes:
    if text and text.startswith(_PACKED):
        with suppress(ValueError, zlib.error):  # another program wrote it, and it becomes a dead letter
            packed = base64.b85decode(text.removeprefix(_PACKED))
            return zlib.decompressobj().decompress(packed, _UNPACKED_BYTES_MAX)
    return (text or "").encode(errors="replace")
