"""Message signing, set up by `app.setup_security`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from celeriac._core.model.errors import ImproperlyConfigured, SecurityError
from celeriac._core.wire.serialization.registry import add, disable_insecure_serializers
from celeriac._settings import Settings

_NEEDED = "app.setup_security() needs {0}: set security_key, security_certificate and security_cert_store, or pass {1}"


def enable_signing(
    conf: Settings,
    allowed_serializers: Iterable[str] | None,
    key: str | None,
    key_password: str | bytes | None,
    cert: str | None,
    store: str | None,
    digest: str | None,
    serializer: str,
) -> None:
    """Register the ``auth`` serializer for this process. See `Celeriac.setup_security` for arguments and errors."""
    if conf["task_serializer"] != "auth" or list(conf["accept_content"]) != ["auth"]:
        raise ImproperlyConfigured(
            "signing needs the settings task_serializer='auth' and accept_content=['auth']; otherwise unsigned "
            "messages would be accepted too"
        )

    given = {
        name: path or (conf[name] and conf.resolve_path(str(conf[name])))
        for name, path in (("security_key", key), ("security_certificate", cert), ("security_cert_store", store))
    }
    missing = [name for name, value in given.items() if not value]
    if missing:
        raise ImproperlyConfigured(_NEEDED.format(missing[0], "key=, cert= and store="))

    password = key_password or conf["security_key_password"]
    allowed = frozenset(allowed_serializers or ())
    from celeriac._core.wire.serialization import signing

    own_key = signing.read_key(*_read(given, "security_key"), _as_bytes(password))
    own = signing.read_certificate(*_read(given, "security_certificate"))
    if own.is_expired():
        raise SecurityError(f"{given['security_certificate']} has expired; renew the certificate")
    if own.key.public_numbers() != own_key.public_key().public_numbers():
        raise SecurityError(f"{given['security_certificate']} does not belong to the key {given['security_key']}")

    disable_insecure_serializers(allowed)
    trusted = signing.read_store(str(given["security_cert_store"]))
    hash_name = digest or conf["security_digest"] or "sha256"
    require_signed_headers = bool(conf["security_signed_headers"])
    add(
        signing.SignedSerializer(
            own_key, own, trusted, hash_name, serializer, {"json", *allowed}, require_signed_headers
        )
    )


def _read(given: dict[str, Any], name: str) -> tuple[bytes, str]:
    """Return the contents and the path of the file that a setting names."""
    from pathlib import Path  # imported lazily: rarely needed

    path = str(given[name])
    try:
        return Path(path).read_bytes(), path
    except OSError as exc:
        raise ImproperlyConfigured(f"{name}: {path!r} cannot be read: {exc.strerror}") from exc


def _as_bytes(password: str | bytes | None) -> bytes | None:
    return password.encode() if isinstance(password, str) else password or None
