"""Message signing in the format of Celery's ``auth`` serializer.

Only the body is signed. `celeriac._core.wire.serialization.signed_headers` copies the headers into it. The same key
signs the values that are stored now and sent later (`celeriac._core.wire.sealing`).

A signed body is the base64 of five parts, with the bytes 0 and 1 between them (shown here as ``|``)::

    <signer in base64>|<signature in base64>|application/json|utf-8|[[17], {"amount": 5}, ...]
"""

from __future__ import annotations

import importlib
import os
import warnings
from base64 import b64decode, b64encode
from collections.abc import Collection, Mapping
from datetime import datetime, timezone
from typing import Any

from msgspec import Struct

from celeriac._core.model.advice.extras import install_command
from celeriac._core.model.errors import (
    CeleriacWarning,
    CertificateExpired,
    ImproperlyConfigured,
    MissingDependency,
    SecurityError,
    SignatureError,
)
from celeriac._core.wire.serialization.registry import SERIALIZERS, serializer_named
from celeriac._core.wire.serialization.serializers import load_body

SIGNED = "application/data"
"""Content type of signed bodies."""
_SEPARATOR = b"\0\1"
_PARTS = 5
"""Signer, signature, content type, charset, body."""
_STORED = b"\xc1celeriac stored value\0"
"""The prefix that is put before a stored value when it is signed.

No serializer starts a body with it, so the signature of a message is never valid for a stored value, or the reverse.
"""


def _library(name: str) -> Any:
    try:
        return importlib.import_module(f"cryptography.{name}")
    except ImportError:
        raise MissingDependency("signed messages need cryptography", install_command("auth")) from None


class Certificate(Struct, frozen=True):
    """A signer's identity and public key."""

    name: str
    """The issuer and serial number, as written in messages."""
    key: Any
    ends_at: datetime

    def is_expired(self) -> bool:
        """Return whether the certificate has expired."""
        return datetime.now(timezone.utc) >= self.ends_at


def read_certificate(data: bytes, source: str) -> Certificate:
    """Parse a PEM certificate. Raise `SecurityError`, naming the source `source`, if it is invalid."""
    try:
        read = _library("x509").load_pem_x509_certificate(data)
        key = read.public_key()
    except ValueError as exc:
        raise SecurityError(f"{source} is not an X.509 certificate in PEM format: {exc}") from exc
    if not isinstance(key, _library("hazmat.primitives.asymmetric.rsa").RSAPublicKey):
        raise SecurityError(f"{source}: the key of the certificate is not RSA, which Celery's format requires")
    issuer = " ".join(str(each.value) for each in read.issuer)
    return Certificate(f"{issuer} {read.serial_number}", key, read.not_valid_after_utc)


def read_store(pattern: str) -> dict[str, Certificate]:
    """Load the trusted certificates from a directory or a glob pattern such as ``/etc/certs/*.pem``.

    An expired certificate causes a warning but is kept, so that its messages are rejected with that reason.

    Raises:
        SecurityError: No file matches, a file is not a certificate, or two certificates have the same name.
    """
    import glob  # few programs sign
    from pathlib import Path

    found: dict[str, Certificate] = {}
    seen: dict[str, bytes] = {}
    paths = sorted(glob.glob(os.path.join(pattern, "*") if os.path.isdir(pattern) else pattern))  # noqa: PTH112, PTH118, PTH207 - a pattern
    for path in filter(os.path.isfile, paths):
        data = Path(path).read_bytes()
        one = read_certificate(data, path)
        if seen.get(one.name, data) != data:
            raise SecurityError(
                f"{path}: another certificate in the store has the same issuer and number: {one.name!r}"
            )

        if one.is_expired():
            text = f"certificate {one.name!r} in {path} has expired: messages signed with it are rejected"
            warnings.warn(text, CeleriacWarning, stacklevel=3)

        found[one.name] = one
        seen[one.name] = data

    if not found:
        raise SecurityError(f"security_cert_store: no certificate matches {pattern!r}")
    return found


def read_key(data: bytes, source: str, password: bytes | None = None) -> Any:
    """Parse a PEM private key. Raise `SecurityError`, naming the source `source`, if it is invalid."""
    try:
        key = _library("hazmat.primitives.serialization").load_pem_private_key(data, password)
    except (ValueError, TypeError) as exc:  # TypeError: the password is missing or unexpected
        raise SecurityError(f"{source} cannot be read as a private key: {exc}") from exc
    if not isinstance(key, _library("hazmat.primitives.asymmetric.rsa").RSAPrivateKey):
        raise SecurityError(f"{source} is not an RSA key, which Celery's format requires")
    return key


class SignedSerializer:
    """The ``auth`` serializer.

    Args:
        key: The private key to sign with.
        own: The certificate for that key.
        trusted: The trusted certificates, by name.
        digest: The name of the hash function, such as ``sha256``.
        inner: The name of the serializer for the signed body.
        accept: The serializers accepted inside a signed body.
        requires_signed_headers: Whether to reject messages whose headers are not signed.
    """

    name = "auth"
    content_type = SIGNED
    content_encoding = "utf-8"

    def __init__(
        self,
        key: Any,
        own: Certificate,
        trusted: Mapping[str, Certificate],
        digest: str,
        inner: str,
        accept: Collection[str],
        requires_signed_headers: bool,
    ) -> None:
        self._key = key
        self._own = own
        self._trusted = trusted
        self.inner = serializer_named(inner)
        self.accept = frozenset(accept) | {inner}
        self.requires_signed_headers = requires_signed_headers

        hashes = _library("hazmat.primitives.hashes")
        padding = _library("hazmat.primitives.asymmetric.padding")
        kind = getattr(hashes, digest.upper(), None)
        if kind is None:
            raise ImproperlyConfigured(f"security_digest: unknown hash {digest!r}; use sha256")
        self._hash = kind()
        self._padding = padding.PSS(mgf=padding.MGF1(self._hash), salt_length=padding.PSS.MAX_LENGTH)
        self._invalid = _library("exceptions").InvalidSignature

    def dumps(self, value: Any) -> bytes:
        """Serialize and sign a value, or raise `EncodeError` naming the offending element."""
        inner = self.inner
        body = inner.dumps(value)
        kind = inner.content_type.encode("ascii")
        charset = inner.content_encoding.encode("ascii")
        return b64encode(_SEPARATOR.join((self._sign(body), kind, charset, body)))

    def loads(self, data: bytes) -> Any:
        """Verify the signature and deserialize the body.

        Raises:
            SignatureError: The body is not signed by a trusted, unexpired certificate.
            DecodeError: The body is malformed.
        """
        try:
            parts = b64decode(data).split(_SEPARATOR, _PARTS - 1)
            kind = parts[2].decode("ascii")
            charset = parts[3].decode("ascii")
            body = parts[4]
        except (ValueError, IndexError):
            raise SignatureError("the body is not a signed message") from None
        self._verify(_SEPARATOR.join(parts[:2]), body, "the body: the message was changed in transit")
        return load_body(body, kind, charset, accept=self.accept)

    def sign_stored(self, data: bytes) -> bytes:
        """Return the signature of a stored value, which has no line break."""
        return self._sign(_STORED + data)

    def verify_stored(self, signature: bytes, data: bytes) -> None:
        """Raise SignatureError unless a trusted, unexpired signer made `signature` with `sign_stored` for this data."""
        self._verify(signature, _STORED + data, "the stored value: it was changed or moved")

    def _sign(self, data: bytes) -> bytes:
        signature = self._key.sign(data, self._padding, self._hash)
        return b64encode(self._own.name.encode()) + _SEPARATOR + b64encode(signature)

    def _verify(self, signed: bytes, data: bytes, mismatch: str) -> None:
        """Check `signed`, which `_sign` has returned, against `data`. `mismatch` ends the error's text."""
        try:
            name, signature = map(b64decode, signed.split(_SEPARATOR))
            signer = name.decode()
        except ValueError:
            raise SignatureError("it is not signed") from None

        certificate = self._trusted.get(signer)
        if certificate is None:
            raise SignatureError(
                f"signed by {signer[:200]!r}, whose certificate is not in security_cert_store; add it if you trust it"
            )

        try:
            certificate.key.verify(signature, data, self._padding, self._hash)
        except self._invalid:
            raise SignatureError(f"the signature of {signer!r} does not match {mismatch}") from None

        if certificate.is_expired():
            raise CertificateExpired(
                f"signed by {signer!r}, whose certificate expired on {certificate.ends_at:%Y-%m-%d}"
            )


def current_signer() -> SignedSerializer | None:
    """Return the signer that `app.setup_security` has set up for this process, or None."""
    found = SERIALIZERS.get(SignedSerializer.name)
    return found if isinstance(found, SignedSerializer) else None


def signs_strictly() -> bool:
    """Return whether this process signs, and has declared with `security_signed_headers` that no Celery process remains."""
    signer = current_signer()
    return signer is not None and signer.requires_signed_headers
