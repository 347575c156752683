"""TLS options, under the names that Celery and its drivers use, the SSL context built from them, and TLS errors."""

from __future__ import annotations

import os
import re
import socket
import ssl
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

from msgspec import Struct

from celeriac._core.model.stores.tls import find_tls_options
from celeriac._core.rules.options import nearest
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable, TlsError
from celeriac.adapters.base.options import TLS_SWITCHES, parse_flag
from celeriac.adapters.base.tls_contexts import shared_context


class TlsOptions(Struct, frozen=True, kw_only=True):
    """Certificates and verification settings of a TLS connection. Each is set by the option ``ssl_NAME``."""

    cert_reqs: ssl.VerifyMode = ssl.CERT_REQUIRED
    check_hostname: bool = True
    """Has no effect with `ssl.CERT_NONE`."""
    server_hostname: str = ""
    """The name that the certificate must have, if it differs from the host that is connected to."""
    ca_certs: str = ""
    ca_path: str = ""
    ca_data: str | bytes = ""
    certfile: str = ""
    keyfile: str = ""
    keyfile_password: str | bytes = ""
    ciphers: str = ""
    min_version: ssl.TLSVersion | None = None
    max_version: ssl.TLSVersion | None = None

    @property
    def verifies(self) -> bool:
        """Whether the server's certificate is verified. For a client, ``optional`` is the same as ``required``."""
        return self.cert_reqs != ssl.CERT_NONE

    def context(self) -> ssl.SSLContext:
        """Return a client SSL context with the current certificates. It is shared, so the caller must not change it.

        Raises:
            TlsError: A certificate or key cannot be loaded, or no cipher is selected.
        """
        return shared_context(self, (self.ca_certs, self.ca_path, self.certfile, self.keyfile), self.new_context)

    def new_context(self) -> ssl.SSLContext:
        """Create a context for a library that changes it, as HTTP clients do. Raises as `context` does."""
        made = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        made.check_hostname = self.verifies and self.check_hostname
        made.verify_mode = ssl.CERT_REQUIRED if self.verifies else ssl.CERT_NONE
        if self.min_version:
            made.minimum_version = self.min_version
        if self.max_version:
            made.maximum_version = self.max_version

        # `loading` names the options that are being applied, for the error message.
        loading = f"ssl_ca_certs: {self.ca_certs or self.ca_path or 'the given CA data'!r}"
        try:
            if self.ca_certs or self.ca_path or self.ca_data:
                made.load_verify_locations(self.ca_certs or None, self.ca_path or None, self.ca_data or None)
            elif self.verifies:
                made.load_default_certs(ssl.Purpose.SERVER_AUTH)
            if self.certfile:
                loading = f"ssl_certfile, ssl_keyfile: {self.certfile!r} and {self.keyfile!r}"
                # With None as the password, OpenSSL would ask for it on the terminal.
                made.load_cert_chain(self.certfile, self.keyfile or None, self.keyfile_password)
            if self.ciphers:
                loading = f"ssl_ciphers: {self.ciphers!r}"
                made.set_ciphers(self.ciphers)
        except (OSError, ValueError) as exc:
            raise TlsError(f"{loading} cannot be used: {exc}") from exc
        return made

    def check_certificates(self, servers: Iterable[tuple[str, int]], timeout_s: float) -> None:
        """Raise TlsError if a server has a bad certificate. For drivers that hide why they cannot connect."""
        context = self.context()
        for host, port in servers:
            try:
                with socket.create_connection((host, port), timeout_s) as sock:
                    context.wrap_socket(sock, server_hostname=host).close()
            except OSError as exc:
                if error := tls_error(exc, f"{host}:{port}"):
                    raise error from exc

    def __repr__(self) -> str:
        return f"<TlsOptions cert_reqs={self.cert_reqs.name} ca_certs={self.ca_certs!r} certfile={self.certfile!r}>"


# ---------------------------------------------------------------- options

NAMES = TlsOptions.__struct_fields__
"""The names of the options, without their prefix ``ssl_``."""
CONTEXT_NAMES = tuple(name for name in NAMES if name != "server_hostname")
"""The names of the options that `TlsOptions.context` applies."""
FILE_NAMES = ("cert_reqs", "check_hostname", "ca_certs", "certfile", "keyfile", "keyfile_password")
"""The names of the options that a driver usually supports if it does not accept an SSL context."""
OPTION_NAMES = frozenset({*TLS_SWITCHES, "ssl_password", *(f"ssl_{name}" for name in NAMES)})
"""For an adapter's list of known options."""

_ALIASES = {"password": "keyfile_password", "tls_minimum_version": "min_version", "tls_maximum_version": "max_version"}
_PATHS = ("ca_certs", "ca_path", "certfile", "keyfile")
# Each mode has three spellings, such as "cert_required", "required" and "2".
_VERIFY_MODES = {
    text: mode for mode in ssl.VerifyMode for text in (mode.name.lower(), mode.name[5:].lower(), str(mode.value))
}
_VERSIONS = {
    text: version
    for version, number in ((ssl.TLSVersion.TLSv1_2, "1.2"), (ssl.TLSVersion.TLSv1_3, "1.3"))
    for text in (version.name.lower(), f"tlsv{number}", number, str(version.value))
}


def _one_of(choices: Mapping[str, Any], advice: str) -> Callable[[str, Any], Any]:
    def parse(name: str, value: Any) -> Any:
        is_number = isinstance(value, int) and not isinstance(value, bool)
        text = str(int(value) if is_number else value).lower()
        if text not in choices:
            raise StoreMisconfigured(f"{name}={value!r} is unknown; use {advice}")
        return choices[text]

    return parse


_PARSERS: Mapping[str, Callable[[str, Any], Any]] = {
    "cert_reqs": _one_of(
        {**_VERIFY_MODES, "true": ssl.CERT_REQUIRED, "false": ssl.CERT_NONE}, "required, optional or none"
    ),
    "check_hostname": parse_flag,
    "min_version": _one_of(_VERSIONS, "TLSv1.2 or TLSv1.3"),
    "max_version": _one_of(_VERSIONS, "TLSv1.2 or TLSv1.3"),
}


def parse_tls_options(
    url: str, options: Mapping[str, Any], *, wanted: bool = False, supported: Collection[str] = NAMES
) -> TlsOptions | None:
    """Parse the TLS options in the query of `url` and among `options`. Each of them turns TLS on.

    Args:
        url: The URL or URLs. Its parameters take precedence.
        options: The adapter's options, of which later ones take precedence.
        wanted: Whether the URL scheme requires TLS.
        supported: Those of `NAMES` that the caller applies.

    Returns:
        The options, or None if the connection does not use TLS.

    Raises:
        StoreMisconfigured: An option is unknown, unsupported or invalid, or contradicts another.
    """
    found: dict[str, Any] = {}
    switched_off = ""

    for given, value in _flatten(url, options):
        if given in TLS_SWITCHES:
            if parse_flag(given, value):
                wanted = True
            else:
                switched_off = given
            continue

        name = given.removeprefix("ssl_")
        name = _ALIASES.get(name, name)
        if name not in supported:
            raise _unsupported(given, supported)
        if name in _PARSERS:
            found[name] = _PARSERS[name](given, value)
        elif name in _PATHS:
            # The files are read at each connect, when the working directory may have changed.
            found[name] = os.path.join(options.get("base_dir", ""), str(value))  # noqa: PTH118 - the path stays text
        elif isinstance(value, (str, bytes)):
            found[name] = value
        else:
            raise StoreMisconfigured(f"{given} must be a string, not {type(value).__name__}")
    if not wanted and not found:
        return None

    tls = TlsOptions(**found)
    if switched_off:
        other = f"ssl_{next(iter(found))}" if found else "the URL scheme or another option"
        raise StoreMisconfigured(f"{switched_off} turns TLS off, but {other} turns it on; remove one of them")
    if found.get("check_hostname") and not tls.verifies:
        raise StoreMisconfigured("ssl_check_hostname needs a verified certificate; remove it or ssl_cert_reqs=none")
    if tls.keyfile and not tls.certfile:
        raise StoreMisconfigured("ssl_keyfile has no effect without a client certificate; set ssl_certfile too")
    return tls


def _flatten(url: str, options: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the name and value of each TLS option, also of those in a dictionary such as ``broker_use_ssl``."""
    for outer, given in (*find_tls_options("", options).items(), *find_tls_options(url, {}).items()):
        pairs: list[tuple[Any, Any]] = [(outer, given)]
        if outer in TLS_SWITCHES and isinstance(given, Mapping):
            # A dictionary stands for its switch, which is on unless the dictionary is empty, and for its entries.
            pairs = [(outer, bool(given)), *given.items()]

        for name, value in pairs:
            if name == "ssl_version" and value == ssl.PROTOCOL_TLSv1_2:  # as in Amazon MQ's instructions
                yield from (("ssl_min_version", "1.2"), ("ssl_max_version", "1.2"))
            elif name == "ssl_version" and value in (ssl.PROTOCOL_TLS, ssl.PROTOCOL_TLS_CLIENT):
                yield "ssl", True
            elif value is not None and value != "":
                yield str(name), value


def _unsupported(given: str, supported: Collection[str]) -> StoreMisconfigured:
    names = [f"ssl_{name}" for name in supported]
    close = nearest(given, OPTION_NAMES, is_wrong=True)
    fix = f"did you mean {close}?" if close in names else f"remove it. The options are: {', '.join(['ssl', *names])}"
    return StoreMisconfigured(f"the TLS option {given} cannot be applied to this connection; {fix}")


# ---------------------------------------------------------------- errors

_BAD_CERTIFICATE = re.compile(
    r"certificate verify failed[^()\n]*|server certificate for [^\n]* does not match host name \S+"
    r"|hostname \S+ doesn't match[^()\n]*"
)
"""The words of OpenSSL, libpq and urllib3. Most drivers keep only the text of the original error."""
_REFUSED_CERTIFICATE = re.compile(
    r"alert (?:unknown ca|bad certificate|certificate (?:required|expired|revoked|unknown))"
    r"|connection requires a valid client certificate"
)
_NO_AGREEMENT = re.compile(r"alert (?:protocol version|handshake failure|insufficient security)")
_HANDSHAKE_FIX = "is that its TLS port, does it accept ssl_ciphers and ssl_min_version, and does it need ssl_certfile?"


def tls_error(exc: BaseException, where: str) -> TlsError | None:
    """Return the error to raise if `exc` says that a certificate or the TLS settings were not accepted."""
    if found := _BAD_CERTIFICATE.search(str(exc)):
        return TlsError(
            f"{where} has a certificate that is not trusted ({found[0].strip()}); it must be unexpired, have the "
            "server's host name, and come from an authority that the system or ssl_ca_certs names. On a private "
            "network, ssl_cert_reqs=none turns the check off"
        )
    if found := _REFUSED_CERTIFICATE.search(str(exc)):
        return TlsError(f"{where} needs a valid client certificate ({found[0]}); set ssl_certfile and ssl_keyfile")
    if found := _NO_AGREEMENT.search(str(exc)):
        return TlsError(f"{where} failed the TLS handshake ({found[0]}); {_HANDSHAKE_FIX}")
    return None


def handshake_error(exc: OSError, where: str) -> StoreUnavailable:
    """Return the error to raise for a failed TLS handshake with the server `where`."""
    # A server that is shutting down ends the connection in the middle of the handshake.
    if isinstance(exc, ssl.SSLError) and not isinstance(exc, (ssl.SSLEOFError, ssl.SSLZeroReturnError)):
        return tls_error(exc, where) or TlsError(f"{where} failed the TLS handshake ({exc.reason}); {_HANDSHAKE_FIX}")
    return StoreUnavailable(
        f"{where} did not complete the TLS handshake ({str(exc) or type(exc).__name__}); is that its TLS port?"
    )
