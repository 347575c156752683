"""TLS options, under Celery's names, and the SSL context built from them."""

from __future__ import annotations

import os
import ssl
from collections.abc import Mapping
from typing import Any

from msgspec import Struct

from celeriac.adapters.base.errors import StoreMisconfigured

_NAMES = (
    "cert_reqs",
    "ca_certs",
    "ca_path",
    "ca_data",
    "certfile",
    "keyfile",
    "keyfile_password",
    "password",
    "check_hostname",
)
_VERIFY = {
    "none": ssl.CERT_NONE,
    "optional": ssl.CERT_OPTIONAL,
    "required": ssl.CERT_REQUIRED,
    "cert_none": ssl.CERT_NONE,
    "cert_optional": ssl.CERT_OPTIONAL,
    "cert_required": ssl.CERT_REQUIRED,
}


class TlsOptions(Struct, frozen=True, kw_only=True):
    """Certificates and verification settings of a TLS connection."""

    verify: int = int(ssl.CERT_REQUIRED)
    """One of `ssl.CERT_NONE`, `ssl.CERT_OPTIONAL`, `ssl.CERT_REQUIRED`."""
    ca_certs: str = ""
    ca_path: str = ""
    ca_data: str = ""
    certfile: str = ""
    keyfile: str = ""
    keyfile_password: str = ""
    check_hostname: bool = True

    def context(self) -> ssl.SSLContext:
        """Create a client SSL context.

        Raises:
            StoreMisconfigured: A certificate or key file cannot be loaded.
        """
        made = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        made.check_hostname = self.check_hostname and self.verify == ssl.CERT_REQUIRED
        made.verify_mode = ssl.VerifyMode(self.verify)
        try:
            if self.ca_certs or self.ca_path or self.ca_data:
                made.load_verify_locations(self.ca_certs or None, self.ca_path or None, self.ca_data or None)
            elif self.verify != ssl.CERT_NONE:
                made.load_default_certs(ssl.Purpose.SERVER_AUTH)
        except (OSError, ValueError) as exc:
            named = self.ca_certs or self.ca_path or "the given CA data"
            raise StoreMisconfigured(f"ssl_ca_certs: {named!r} cannot be used: {exc}") from exc
        try:
            if self.certfile:
                made.load_cert_chain(self.certfile, self.keyfile or None, self.keyfile_password or None)
        except (OSError, ValueError) as exc:
            raise StoreMisconfigured(
                f"ssl_certfile, ssl_keyfile: {self.certfile!r} and {self.keyfile!r} cannot be used: {exc}"
            ) from exc
        return made

    def __repr__(self) -> str:
        return f"<TlsOptions verify={self.verify} ca_certs={self.ca_certs!r} certfile={self.certfile!r}>"


def parse_tls_options(options: Mapping[str, Any], *, wanted: bool) -> TlsOptions | None:
    """Parse the `ssl` option (a flag or a dictionary) and the ``ssl_...`` options.

    Args:
        options: The transport options.
        wanted: Whether the URL scheme requires TLS.

    Returns:
        The TLS options, or None if neither `wanted` nor `ssl` enables TLS.

    Raises:
        StoreMisconfigured: `ssl_cert_reqs` is invalid.
    """
    given = options.get("ssl")
    if isinstance(given, str):
        given = given.lower() in {"1", "true", "yes", "on"}
    nested: Mapping[str, Any] = given if isinstance(given, Mapping) else {}
    found: dict[str, Any] = {}
    for name in _NAMES:
        for source, key in ((nested, name), (nested, f"ssl_{name}"), (options, f"ssl_{name}")):
            if source.get(key) is not None:
                found[name] = source[key]
    if not wanted and not given:
        return None
    for name in ("ca_certs", "ca_path", "certfile", "keyfile"):
        if found.get(name):
            # The files are read at each connect, when the working directory may have changed.
            found[name] = os.path.join(options.get("base_dir", ""), str(found[name]))  # noqa: PTH118 - the path stays text
    hostname = found.get("check_hostname", True)
    return TlsOptions(
        verify=_verify(found.get("cert_reqs")),
        ca_certs=str(found.get("ca_certs", "")),
        ca_path=str(found.get("ca_path", "")),
        ca_data=str(found.get("ca_data", "")),
        certfile=str(found.get("certfile", "")),
        keyfile=str(found.get("keyfile", "")),
        keyfile_password=str(found.get("keyfile_password") or found.get("password") or ""),
        check_hostname=hostname if isinstance(hostname, bool) else str(hostname).lower() in {"1", "true", "yes", "on"},
    )


def _verify(value: Any) -> int:
    if value is None:
        return int(ssl.CERT_REQUIRED)
    if isinstance(value, int):
        return int(value)
    found = _VERIFY.get(str(value).lower())
    if found is None:
        raise StoreMisconfigured(f"ssl_cert_reqs={value!r} is unknown; use required, optional or none")
    return int(found)
