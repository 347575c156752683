"""Protocols for large bodies, which are kept in a blob store while messages and records carry a reference."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from celeriac._core.model.message import Message, Record

BLOB = "application/x-celeriac-blob"
"""The content type of a body or record that is only a reference to a blob."""


class BodyOffloader(Protocol):
    """A converter that moves large bodies of messages and records to the blob store, and restores them.

    Raises:
        BackendUnavailable: From any method, if the blob store cannot be reached.
        BackendRejected: From any method, if the blob store refuses the request.
    """

    def offload_messages(self, messages: Sequence[Message]) -> Sequence[Message]:
        """Store the large bodies and return the messages with references in their place."""
        ...

    def restore_message(self, message: Message) -> Message:
        """Return the message with its original body.

        Raises:
            DecodeError: The blob no longer exists.
        """
        ...

    def offload_bytes(self, data: bytes) -> bytes | None:
        """Store data if it is large, for as long as a message body, and return the reference to it. Else return None."""
        ...

    def restore_bytes(self, reference: bytes) -> bytes:
        """Return the data of a reference from `offload_bytes`.

        Raises:
            DecodeError: The blob no longer exists.
        """
        ...

    def offload_record(self, record: Record) -> Record:
        """Store the payload if it is large, and return the record to write to the backend."""
        ...

    def restore_record(self, record: Record) -> Record:
        """Return the record with its original payload.

        Raises:
            DecodeError: The blob no longer exists.
        """
        ...
