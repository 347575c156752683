"""TLS options as arguments of the database drivers.

TLS can be configured in two ways: with Celeriac's options, such as ``broker_use_ssl`` or ``ssl_ca_certs``, or with
the driver's own parameters, such as libpq's ``sslmode``. Both may appear in the URL, and they cannot be combined.
"""

from __future__ import annotations

import os
import re
import ssl
from collections.abc import Mapping
from typing import Any

import sqlalchemy as sa
from sqlalchemy import event

from celeriac._core.model.stores.tls import is_tls_option
from celeriac.adapters.base.errors import StoreMisconfigured, TlsError
from celeriac.adapters.base.options import refuse_tls_options
from celeriac.adapters.base.tls import CONTEXT_NAMES, FILE_NAMES, OPTION_NAMES, TlsOptions, parse_tls_options, tls_error

LIBPQ_DRIVERS = ("psycopg", "psycopg2")
_LIBPQ_PARAMETER = re.compile(r"ssl[a-z]+|ssl_m(?:in|ax)_protocol_version")
_LIBPQ_SUPPORTS = (*FILE_NAMES, "min_version", "max_version")
_PYMYSQL_PARAMETERS = {
    "ssl_ca": "ssl_ca_certs",
    "ssl_capath": "ssl_ca_path",
    "ssl_cert": "ssl_certfile",
    "ssl_key": "ssl_keyfile",
    "ssl_key_password": "ssl_keyfile_password",
    "ssl_cipher": "ssl_ciphers",
    "ssl_verify_cert": "ssl_cert_reqs",
    "ssl_verify_identity": "ssl_check_hostname",
}
"""In a URL, these are read as our options, because SQLAlchemy and PyMySQL overwrite some of them with others."""
_NO_TLS = re.compile(r"server does not support SSL|SSL is required but the server")
_BAD_FILE = re.compile(r'(?:could not \w+ )?(?:root certificate|certificate|private key) file ".*')


class DatabaseTls:
    """The TLS options of one database. The driver's own parameters may be used in their place.

    Attributes:
        url: The URL without the parameters that the driver must not receive.
        options: The parsed options, or None if there are only the driver's own.

    Raises:
        StoreMisconfigured: An option is invalid, or the driver cannot apply it.
    """

    def __init__(self, url: sa.URL, options: Mapping[str, Any]) -> None:
        driver = url.drivername.partition("+")[2]
        self._driver = driver
        # `in_url` starts with all TLS parameters of the URL. Each branch below leaves in it only those that count as
        # our options. These are removed from the URL, and the driver receives the others.
        in_url = {name: values[-1] for name, values in url.normalized_query.items() if is_tls_option(name)}

        self.options = None
        if driver in LIBPQ_DRIVERS:
            in_url = {name: value for name, value in in_url.items() if not _LIBPQ_PARAMETER.fullmatch(name)}
            self.options = parse_tls_options("", {**options, **in_url}, supported=_LIBPQ_SUPPORTS)
        elif driver == "pymysql":
            in_url.pop("ssl_disabled", None)
            renamed = {_PYMYSQL_PARAMETERS.get(name, name): value for name, value in in_url.items()}
            self.options = parse_tls_options("", {**options, **renamed}, supported=CONTEXT_NAMES)
        else:
            # Our options cannot be applied to any other driver, so they are refused. A server's driver keeps its own
            # parameters, including ssl_check_hostname, which SQLAlchemy also has under that name.
            if url.get_backend_name() != "sqlite":
                in_url = {name: in_url[name] for name in in_url.keys() & (OPTION_NAMES - {"ssl_check_hostname"})}
            fix = "use postgresql+psycopg://, mysql+pymysql:// or the driver's own parameters"
            refuse_tls_options("", {**options, **in_url}, url.drivername, fix)

        self.url = url.difference_update_query(in_url)
        arguments = options.get("connect_args") or (options.get("engine_options") or {}).get("connect_args") or {}
        if self.options is not None and (own := next(filter(is_tls_option, (*self.url.query, *arguments)), None)):
            raise StoreMisconfigured(
                f"the driver's {own} cannot be combined with broker_use_ssl or other TLS options; use one or the other"
            )

    def install(self, engine: sa.Engine) -> None:
        """Make every connection of `engine` use the options. A file that has been renewed is read again."""
        if self._driver in LIBPQ_DRIVERS:
            event.listen(engine, "do_connect", self._set_libpq_arguments)
        elif self._driver == "pymysql":
            event.listen(engine, "do_connect", self._set_pymysql_arguments)
            if self.options is not None:
                event.listen(engine, "connect", _require_encryption, insert=True)

    def _set_libpq_arguments(self, _dialect: Any, _record: Any, _args: Any, arguments: dict[str, Any]) -> None:
        if self.options is not None:
            self.options.context()  # reports an unusable file by the name of its option
            host = arguments.get("host") or arguments.get("hostaddr") or os.environ.get("PGHOST") or "/"
            if "service" not in arguments and any(each.startswith(("/", "@")) for each in host.split(",")):
                raise StoreMisconfigured(
                    "PostgreSQL has no TLS on a Unix socket; name a host, or remove broker_use_ssl and the ssl options"
                )
            arguments.update(_libpq_arguments(self.options))
            return

        given = {name for name, value in arguments.items() if value and _LIBPQ_PARAMETER.fullmatch(name)}
        if given and not ("sslmode" in given or "PGSSLMODE" in os.environ or "service" in arguments):
            # In its default mode, libpq connects again without TLS if a certificate is not accepted.
            arguments["sslmode"] = "verify-full" if "sslrootcert" in given else "require"

    def _set_pymysql_arguments(self, _dialect: Any, _record: Any, _args: Any, arguments: dict[str, Any]) -> None:
        if self.options is not None:
            arguments["ssl"] = self.options.context()
        elif arguments.get("ssl_ca") and arguments.get("ssl_verify_cert", True):
            arguments.setdefault("ssl_verify_cert", True)
            arguments.setdefault("ssl_verify_identity", True)


def _libpq_arguments(tls: TlsOptions) -> dict[str, Any]:
    arguments: dict[str, Any] = {
        "sslmode": "require",
        "gssencmode": "disable",  # it would take the place of TLS
        "sslcert": tls.certfile,
        "sslkey": tls.keyfile or tls.certfile,
        "sslpassword": os.fsdecode(tls.keyfile_password),
        "ssl_min_protocol_version": tls.min_version and tls.min_version.name.replace("_", "."),
        "ssl_max_protocol_version": tls.max_version and tls.max_version.name.replace("_", "."),
    }

    if tls.verifies:
        arguments["sslmode"] = "verify-full" if tls.check_hostname else "verify-ca"
        # The value "system" needs libpq 16, and in psycopg's wheels it names a directory of the build machine.
        arguments["sslrootcert"] = tls.ca_certs or ssl.get_default_verify_paths().cafile or "system"
    return {name: value for name, value in arguments.items() if value}


def _require_encryption(connection: Any, _record: Any) -> None:
    """Older versions of PyMySQL continue without TLS if the server does not offer it."""
    with connection.cursor() as cursor:
        cursor.execute("SHOW SESSION STATUS LIKE 'Ssl_version'")
        is_encrypted = any(row[1] for row in cursor.fetchall())
    if not is_encrypted:
        raise _without_tls(f"the database at {connection.host}:{connection.port}")


def _without_tls(where: str) -> TlsError:
    return TlsError(f"{where} does not offer TLS; enable it there, or remove the TLS options")


def connect_error(exc: BaseException, where: str) -> TlsError | None:
    """Return the error to raise if a driver could not connect because of TLS. `where` names the database."""
    if found := _BAD_FILE.search(str(exc)):
        return TlsError(f"{where}: {found[0]}; correct the file, or the TLS option that names it")
    return _without_tls(where) if _NO_TLS.search(str(exc)) else tls_error(exc, where)
