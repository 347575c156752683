"""Keys and certificates for tests that sign messages."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from functools import cache
from pathlib import Path
from typing import Any


@dataclass(frozen=True)
class Signer:
    """A signer's key, certificate and folder of trusted certificates."""

    key: Path
    certificate: Path
    store: Path

    def settings(self, **others: Any) -> dict[str, Any]:
        """Return the settings of an app that signs with this key."""
        return {
            "task_serializer": "auth",
            "accept_content": ["auth"],
            "security_key": str(self.key),
            "security_certificate": str(self.certificate),
            "security_cert_store": str(self.store),
            **others,
        }

    def trusts(self, other: Signer) -> None:
        """Add another signer's certificate to the trust store."""
        (self.store / f"{other.certificate.parent.name}.pem").write_bytes(other.certificate.read_bytes())


@cache
def _key_of(name: str) -> Any:
    """Return the same key for the same name, because generating one costs more than most tests."""
    from cryptography.hazmat.primitives.asymmetric import rsa

    return rsa.generate_private_key(public_exponent=65537, key_size=2048)


def make_signer(folder: Path, name: str, days: float = 1, password: bytes | None = None) -> Signer:
    """Save the key of this name, a self-signed certificate that expires in `days`, and a store that trusts it."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization

    place = folder / name
    (place / "trusted").mkdir(parents=True)
    key = _key_of(name)
    who = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    now = datetime.now(timezone.utc)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(who)
        .issuer_name(who)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=10))
        .not_valid_after(now + timedelta(days=days))
        .sign(key, hashes.SHA256())
    )
    lock = serialization.BestAvailableEncryption(password) if password else serialization.NoEncryption()
    signer = Signer(place / "key.pem", place / "certificate.pem", place / "trusted")
    signer.key.write_bytes(
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, lock)
    )
    signer.certificate.write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    signer.trusts(signer)
    return signer
