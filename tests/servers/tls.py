"""A certificate authority of our own, for a test's servers and clients."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import NamedTuple

from servers.process import needs


class Certificate(NamedTuple):
    cert: Path
    key: Path


class Authority:
    """Signs certificates for 127.0.0.1 and localhost, made when first asked for."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.cert = folder / "ca.crt"
        self.key = folder / "ca.key"
        self._openssl(
            "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "30", "-subj", "/CN=authority of a test",
            "-addext", "keyUsage=critical,keyCertSign",  # Python 3.13 requires it by default
            "-keyout", str(self.key), "-out", str(self.cert),
        )  # fmt: skip

    def certificate(self, name: str) -> Certificate:
        """A certificate and its key, by a name that only says whose they are."""
        made = Certificate(self.folder / f"{name}.crt", self.folder / f"{name}.key")
        if made.cert.exists():
            return made
        request, extensions = self.folder / f"{name}.csr", self.folder / f"{name}.ext"
        extensions.write_text("subjectAltName=IP:127.0.0.1,DNS:localhost\n")
        self._openssl(
            "req",
            "-newkey",
            "rsa:2048",
            "-nodes",
            "-subj",
            f"/CN={name}",
            "-keyout",
            str(made.key),
            "-out",
            str(request),
        )
        self._openssl(
            "x509", "-req", "-days", "30", "-in", str(request), "-CA", str(self.cert), "-CAkey", str(self.key),
            "-CAcreateserial", "-extfile", str(extensions), "-out", str(made.cert),
        )  # fmt: skip
        return made

    @staticmethod
    def _openssl(*words: str) -> None:
        subprocess.run([needs("openssl"), *words], check=True, capture_output=True, timeout=60)
