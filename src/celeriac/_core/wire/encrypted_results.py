"""Encrypted results, as values within JSON records and chord parts.

Stores cut a record into columns, and some of them in other projects' code. So the record stays JSON, and everything
private goes into one token in the place of the result. No store needs a key, or to know which results are encrypted.
The result of the task ``order-17`` becomes ``celeriac-encrypted:order-17:gAAAAA...``, which ends with a Fernet token.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from celeriac._core.model.ports import Serializer
from celeriac._core.model.states import EXCEPTION_STATES
from celeriac._core.wire.sealing import ENCRYPTED_PREFIX, Purpose, Sealing, not_encrypted, seal, unseal
from celeriac._core.wire.serialization.encryption import EncryptedSerializer, key_ring_in, load_decrypted
from celeriac._core.wire.serialization.serializers import JSON

ENCRYPTED_RESULTS_ONLY = "encrypted:results-only"
"""In an accept list, it refuses results that are not encrypted."""
_MARK = "celeriac-encrypted:"
"""Followed by the task's id, so that no other task's value, such as a text that a user has entered, looks like a token."""
_MODULE = "celeriac.encrypted"
"""No such module exists, so a reader without keys gets a placeholder class, whose constructor leaves the token as it is."""


def encrypt_result(
    serializer: Serializer, task_id: str, state: str, private: dict[str, Any], group_id: str = ""
) -> Any:
    """Return what stands for the `private` fields, which include ``result``. May raise `EncodeError`.

    `group_id` is that of the chord which stores the result, or empty for the task's own record.
    """
    assert isinstance(serializer, EncryptedSerializer)
    sealed = seal(Sealing(encrypts=True, keys=serializer), _purpose(task_id, state, group_id), JSON.dumps(private))
    token = f"{_MARK}{task_id}:" + sealed.removeprefix(ENCRYPTED_PREFIX).decode("ascii")
    error = private["result"] if state in EXCEPTION_STATES else None
    if not isinstance(error, dict):
        return token
    return {"exc_type": error.get("exc_type", "Exception"), "exc_message": [token], "exc_module": _MODULE}


def token_of(result: object, task_id: object) -> str | None:
    """Return the token of a result that `encrypt_result` has made, also of a rebuilt exception. Otherwise None."""
    if isinstance(result, BaseException) and type(result).__module__ == _MODULE:
        result = result.args[0] if result.args else None
    elif isinstance(result, dict) and result.get("exc_module") == _MODULE:
        message = result.get("exc_message")
        result = message[0] if isinstance(message, list) and message else None
    if not (isinstance(result, str) and result.startswith(_MARK)):
        return None
    stored_id, _, token = result.removeprefix(_MARK).rpartition(":")
    return token if stored_id == task_id else None


def check_clear_result(accept: Collection[str]) -> None:
    """Raise DecodeError if a result that is not encrypted may not be used."""
    if ENCRYPTED_RESULTS_ONLY in accept:
        raise not_encrypted(("result",))


def decrypt_result(token: str, task_id: str, state: str, accept: Collection[str], group_id: str = "") -> dict[str, Any]:
    """Return the private fields. Raises DecodeError, also for a token that was made for another task, state or chord."""
    sealed = ENCRYPTED_PREFIX + token.encode("ascii", "replace")
    data = unseal(Sealing(keys=key_ring_in(accept)), _purpose(task_id, state, group_id), sealed)
    private: dict[str, Any] = load_decrypted(data)
    return private


def _purpose(task_id: str, state: str, group_id: str) -> Purpose:
    return "result", task_id, state, group_id
