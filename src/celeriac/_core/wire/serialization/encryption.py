"""The ``encrypted`` serializer: JSON in a Fernet token.

The registry of serializers belongs to the process, but keys belong to an app. The serializer that is registered as
``encrypted`` therefore has no keys (`WITHOUT_KEYS`). Each key ring has a serializer of its own in `KEY_RINGS`, under a
name such as ``encrypted:3f9a1c0b7d2e4a65``.

Code that decodes is given an accept list. The app adds the name of its key ring to that list, and `key_ring_in` finds
the keys by it. Such names never leave the worker's processes.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from celeriac._core.model.advice.extras import install_command
from celeriac._core.model.errors import DecodeError, EncodeError, ImproperlyConfigured, MissingDependency
from celeriac._core.wire.serialization.json import JsonSerializer

ENCRYPTED = "application/x-celeriac-encrypted"
"""Content type of encrypted bodies."""
KEY_RINGS: dict[str, EncryptedSerializer] = {}
"""The serializers that have keys, by `EncryptedSerializer.ring`."""
NO_KEYS = "the setting encryption_keys is empty"

_JSON = JsonSerializer()
_MAKE_KEY = "cryptography.fernet.Fernet.generate_key()"


class EncryptedSerializer:
    """The ``encrypted`` serializer. The first key encrypts, and all keys decrypt.

    Raises:
        ImproperlyConfigured: A key is malformed, or cryptography is not installed. The message never shows a key.
    """

    name = "encrypted"
    content_type = ENCRYPTED
    content_encoding = "utf-8"

    def __init__(self, keys: Sequence[str | bytes] = ()) -> None:
        self.ring = ""
        """The name of these keys, which does not reveal them."""
        self._fernet: Any = None
        if not keys:
            return
        from hashlib import sha256  # imported lazily: few programs encrypt

        try:
            from cryptography.fernet import Fernet, InvalidToken, MultiFernet
        except ImportError:
            raise MissingDependency("encryption_keys needs cryptography", install_command("auth")) from None

        fernets = []
        for index, key in enumerate(keys):
            try:
                fernets.append(Fernet(key))
            except (TypeError, ValueError):
                raise ImproperlyConfigured(
                    f"setting encryption_keys: item {index} is not 32 bytes in URL-safe base64; make a key with {_MAKE_KEY}"
                ) from None

        self._fernet = MultiFernet(fernets)
        self._invalid = InvalidToken
        self.ring = f"{self.name}:{sha256(repr(list(keys)).encode()).hexdigest()[:16]}"

    def dumps(self, value: Any) -> bytes:
        """Serialize and encrypt a value, or raise `EncodeError` naming the offending element."""
        return self.encrypt(_JSON.dumps(value))

    def loads(self, data: bytes) -> Any:
        """Decrypt and deserialize a value, or raise a `DecodeError` that quotes nothing of it."""
        return load_decrypted(self.decrypt(data))

    def encrypt(self, data: bytes) -> bytes:
        """Return a Fernet token, which is ASCII. Raises EncodeError without keys."""
        if self._fernet is None:
            raise EncodeError(f"cannot encrypt: {NO_KEYS}")
        token: bytes = self._fernet.encrypt(data)
        return token

    def decrypt(self, token: bytes) -> bytes:
        """Return the data in a token. Raises DecodeError."""
        if self._fernet is None:
            raise DecodeError(f"cannot decrypt: {NO_KEYS}")
        try:
            data: bytes = self._fernet.decrypt(bytes(token))
        except self._invalid:
            raise DecodeError("no key in encryption_keys decrypts it: its key is missing, or it was changed") from None
        return data


def load_decrypted(data: bytes) -> Any:
    """Deserialize JSON that has been decrypted, or raise a `DecodeError` that quotes nothing of it."""
    try:
        return _JSON.loads(data)
    except DecodeError:
        raise DecodeError("it was decrypted, but holds a value that cannot be decoded here") from None


WITHOUT_KEYS = EncryptedSerializer()


def key_ring_in(accept: Collection[str]) -> EncryptedSerializer:
    """Return the serializer with the keys that an accept list names, or the one without keys."""
    return next((KEY_RINGS[name] for name in accept if name in KEY_RINGS), WITHOUT_KEYS)
