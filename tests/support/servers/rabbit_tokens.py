"""Tokens for RabbitMQ's OAuth 2 plugin, signed with a key that the test server shares."""

from __future__ import annotations

import base64
import hmac
import json
import time
from dataclasses import dataclass

_KEY = b"a signing key for the test server"


def _encoded(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


PLUGIN = "rabbitmq_auth_backend_oauth2"
OPTIONS = {"auth_backends.1": "internal", "auth_backends.2": "rabbit_auth_backend_oauth2"}
ADVANCED = """{rabbitmq_auth_backend_oauth2, [
    {resource_server_id, <<"rabbitmq">>},
    {key_config, [{signing_keys, #{
        <<"test">> => {map, #{<<"kty">> => <<"oct">>, <<"alg">> => <<"HS256">>, <<"k">> => <<"KEY">>}}
    }}]}
]}""".replace("KEY", _encoded(_KEY))
"""The plugin's entry in advanced.config."""


@dataclass
class Tokens:
    """A credential provider whose tokens grant all permissions on `queues`."""

    lifetime_s: int = 8
    queues: str = "*"
    is_down: bool = False

    def get_credentials(self) -> tuple[str, str]:
        """Return no user, and a new token."""
        if self.is_down:
            raise ConnectionError("the identity provider is down")
        header = {"alg": "HS256", "kid": "test"}
        claims = {
            "sub": "shop",
            "aud": ["rabbitmq"],
            "exp": int(time.time()) + self.lifetime_s,
            "scope": [f"rabbitmq.{right}:*/{self.queues}/*" for right in ("configure", "write", "read")],
        }
        signed = ".".join(_encoded(json.dumps(part).encode()) for part in (header, claims))
        return "", f"{signed}.{_encoded(hmac.digest(_KEY, signed.encode(), 'sha256'))}"
