r"""Sealing stored values, so that someone without a key can neither change them nor move them (docs/design/security.md).

A worker builds some messages from stored values. For example, it passes a recorded result on to the next step of a
workflow. It signs or encrypts those messages with its own key, so whoever could write the stored values could have a
call of their choice run. Such values are therefore sealed, and `unseal` returns a value only for the purpose that it
was sealed with.

| Form | Bytes |
|---|---|
| plain | the data, unchanged |
| encrypted | `ENCRYPTED_PREFIX`, and a Fernet token of the purpose and the data |
| signed | ``\xc1signed``, a space, the signature of the purpose and the rest, a newline, and one of the forms above |

The byte that begins both prefixes begins no JSON, MessagePack or pickle.
"""

from __future__ import annotations

import json

from msgspec import Struct

from celeriac._core.model.errors import DecodeError, KeyMissing
from celeriac._core.wire.serialization.encryption import WITHOUT_KEYS, EncryptedSerializer
from celeriac._core.wire.serialization.signing import current_signer

ENCRYPTED_PREFIX = b"\xc1encrypted "
_SIGNED_PREFIX = b"\xc1signed "

Purpose = tuple[str | int | float, ...]
"""The purpose of a value, followed by what tells it from the others of that purpose, such as a task's id and a name."""


class Sealing(Struct, frozen=True, kw_only=True):
    """How a value is sealed, and what is accepted. The default leaves values as they are."""

    signs: bool = False
    """Whether values are signed, and unsigned ones are refused. The key is that of the process."""
    encrypts: bool = False
    requires_encryption: bool = False
    keys: EncryptedSerializer = WITHOUT_KEYS


def seal(sealing: Sealing, purpose: Purpose, data: bytes) -> bytes:
    """Return the bytes to store. If they are signed or encrypted, the same data gives different bytes each time.

    Raises:
        ImproperlyConfigured: The value has to be signed, and this process has no key.
    """
    if sealing.encrypts:
        data = ENCRYPTED_PREFIX + sealing.keys.encrypt(_encode_purpose(purpose) + data)
    if not sealing.signs:
        return data
    signer = current_signer()
    if signer is None:
        raise _no_signing_key(purpose)
    return b"%b%b\n%b" % (_SIGNED_PREFIX, signer.sign_stored(_encode_purpose(purpose) + data), data)


def unseal(sealing: Sealing, purpose: Purpose, stored: bytes) -> bytes:
    """Return the data of a stored value.

    A process without a signing key reads a signed value unverified. It can show it, but it cannot sign anything.

    Raises:
        SignatureError: The signature is missing, is not trusted, or was made for other data or another purpose.
        DecodeError: No key decrypts the value, it was encrypted for another purpose, or it lacks the required
            encryption.
    """
    signature, data = _split_signature(stored)
    if sealing.signs and (signer := current_signer()) is not None:
        signer.verify_stored(signature, _encode_purpose(purpose) + data)
    if not data.startswith(ENCRYPTED_PREFIX):
        if sealing.requires_encryption:
            raise not_encrypted(purpose)
        return data
    data = sealing.keys.decrypt(data.removeprefix(ENCRYPTED_PREFIX))
    encoded_purpose = _encode_purpose(purpose)
    if not data.startswith(encoded_purpose):
        raise DecodeError(f"the encrypted {purpose[0]} belongs to another task, name or state")
    return data.removeprefix(encoded_purpose)


def is_encrypted(stored: bytes) -> bool:
    """Return whether a stored value has the encrypted form. Nothing is verified."""
    _, data = _split_signature(stored)
    return data.startswith(ENCRYPTED_PREFIX)


def require_key(sealing: Sealing, purpose: Purpose, stored: bytes) -> None:
    """Raise KeyMissing unless this process could seal a value as a stored one is sealed.

    Call it before you replace or extend the stored value. A process without the key would write an unsealed value, and
    the processes that have the key would refuse that from then on.
    """
    if stored.startswith(_SIGNED_PREFIX) and not (sealing.signs and current_signer()):
        raise _no_signing_key(purpose)
    if sealing.keys is WITHOUT_KEYS and is_encrypted(stored):
        raise KeyMissing(f"the {purpose[0]} is encrypted; give this process the setting encryption_keys")


def not_encrypted(purpose: Purpose) -> DecodeError:
    """Return the error for a value that lacks the required encryption."""
    return DecodeError(f"the {purpose[0]} is not encrypted, which the setting result_require_encryption refuses")


def _no_signing_key(purpose: Purpose) -> KeyMissing:
    return KeyMissing(f"the {purpose[0]} has to be signed; call app.setup_security() with a trusted key first")


def _split_signature(stored: bytes) -> tuple[bytes, bytes]:
    if not stored.startswith(_SIGNED_PREFIX):
        return b"", stored
    signature, _, data = stored.removeprefix(_SIGNED_PREFIX).partition(b"\n")
    return signature, data


def _encode_purpose(purpose: Purpose) -> bytes:
    """Return a purpose as a JSON array, such as ``["result", "order-17", "SUCCESS", ""]``.

    No such array is the beginning of another, so the data can follow it without a separator.
    """
    return json.dumps(purpose).encode("ascii")
