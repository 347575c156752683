"""A certificate authority of our own, for a test's servers and clients."""

from __future__ import annotations

import subprocess
from datetime import datetime, timezone
from pathlib import Path
from typing import Any, NamedTuple

from support.servers.process import needs


class Certificate(NamedTuple):
    cert: Path
    key: Path


class Authority:
    """Issues certificates on demand for 127.0.0.1 and localhost, or for other `names`."""

    def __init__(self, folder: Path, names: str = "IP:127.0.0.1,DNS:localhost") -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder, self._names = folder, names
        self.cert = folder / "ca.crt"
        self.key = folder / "ca.key"
        self._openssl(
            "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "30", "-subj", "/CN=authority of a test",
            "-addext", "keyUsage=critical,keyCertSign",  # Python 3.13 requires it by default
            "-keyout", str(self.key), "-out", str(self.cert),
        )  # fmt: skip

    def certificate(self, name: str) -> Certificate:
        """Return the certificate and key with this common name, creating them on first use."""
        certificate = Certificate(self.folder / f"{name}.crt", self.folder / f"{name}.key")
        if certificate.cert.exists():
            return certificate
        request, extensions = self.folder / f"{name}.csr", self.folder / f"{name}.ext"
        extensions.write_text(f"subjectAltName={self._names}\n")
        self._openssl(
            "req",
            "-newkey",
            "rsa:2048",
            "-nodes",
            "-subj",
            f"/CN={name}",
            "-keyout",
            str(certificate.key),
            "-out",
            str(request),
        )
        self._openssl(
            "x509", "-req", "-days", "30", "-in", str(request), "-CA", str(self.cert), "-CAkey", str(self.key),
            "-CAcreateserial", "-extfile", str(extensions), "-out", str(certificate.cert),
        )  # fmt: skip
        return certificate

    def expired(self) -> Path:
        """Return an expired copy of the CA certificate, against which every issued certificate fails to verify."""
        from cryptography import x509
        from cryptography.hazmat.primitives import hashes, serialization

        own = x509.load_pem_x509_certificate(self.cert.read_bytes())
        key: Any = serialization.load_pem_private_key(self.key.read_bytes(), None)
        dates = [datetime(2020, 1, day, tzinfo=timezone.utc) for day in (1, 2)]
        builder = x509.CertificateBuilder(own.issuer, own.subject, key.public_key(), 1, *dates, list(own.extensions))
        path = self.folder / "expired.crt"
        path.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
        return path

    @staticmethod
    def _openssl(*words: str) -> None:
        subprocess.run([needs("openssl"), *words], check=True, capture_output=True, timeout=60)
