"""Message signing, set up by `app.setup_security`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from celeriac.model.errors import ImproperlyConfigured, SecurityError
from celeriac.settings import Settings
from celeriac.wire.serialization.registry import add, disable_insecure_serializers

_NEEDED = "app.setup_security() needs {0}: set security_key, security_certificate and security_cert_store, or pass {1}"


class SignsMessages:
    """Mixin with the app's method for signing and verifying messages."""

    conf: Settings

    def setup_security(
        self,
        allowed_serializers: Iterable[str] | None = None,
        key: str | None = None,
        key_password: str | bytes | None = None,
        cert: str | None = None,
        store: str | None = None,
        digest: str | None = None,
        serializer: str = "json",
    ) -> None:
        """Sign outgoing messages and reject messages that are not signed by a trusted certificate.

        Call this where the app is created, with the settings ``task_serializer="auth"`` and
        ``accept_content=["auth"]``. It affects the whole process.

        Args:
            allowed_serializers: Which of pickle, yaml and msgpack stay enabled. The others are disabled.
            key: The path of the private key. Defaults to `security_key`.
            key_password: The key's password. Defaults to `security_key_password`.
            cert: The path of the key's certificate. Defaults to `security_certificate`.
            store: A directory or glob pattern of trusted certificates. Defaults to `security_cert_store`.
            digest: The hash algorithm. Defaults to `security_digest`.
            serializer: The serializer of the signed body.

        Raises:
            ImproperlyConfigured: A required setting, a file or the cryptography package is missing.
            SecurityError: The key or a certificate cannot be used.
        """
        conf = self.conf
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
        from celeriac.wire.serialization import signing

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
