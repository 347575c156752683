"""Renewal of the token with which a connection has logged in, for the option ``credential_provider``."""

from __future__ import annotations

import base64
import json
import logging
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

from celeriac.adapters.amqp.client.url import Endpoint
from celeriac.adapters.base.errors import STORE_ERRORS

log = logging.getLogger("celeriac.amqp")

_PAUSE_MIN_S = 1.0
_PAUSE_MAX_S = 60.0
_NOT_RENEWED = "the token for %s could not be renewed, trying again: %s"


class Renewable(Protocol):
    """A connection whose token can be replaced."""

    epoch: int

    @property
    def is_open(self) -> bool:
        """See `AmqpConnection.is_open`."""
        ...

    def update_secret(self, secret: str, epoch: int) -> None:
        """See `AmqpConnection.update_secret`."""
        ...


def renewal_time(secret: str) -> float:
    """Return the Unix time at which to ask for a new secret: in a minute, or in half the time that a JWT has left."""
    now = time.time()
    pause_s = _PAUSE_MAX_S
    with suppress(ValueError, LookupError, TypeError):  # any other secret does not tell when it expires
        claims = json.loads(base64.urlsafe_b64decode(secret.split(".")[1] + "=="))
        pause_s = min(pause_s, (claims["exp"] - now) / 2)
    return now + max(pause_s, _PAUSE_MIN_S)


class TokenRenewer(threading.Thread):
    """A thread that renews the token of a connection until it closes. A slow provider so delays no heartbeat."""

    def __init__(self, connection: Renewable, login: Endpoint, provider: Callable[[], tuple[str, str]]) -> None:
        super().__init__(name="amqp-token", daemon=True)
        self._connection = weakref.proxy(connection)
        self._epoch = connection.epoch
        self._login = login
        self._secret = login.password
        self._provider = provider
        self._has_failed = False

    def run(self) -> None:
        """Ask the provider whenever that is due."""
        due_at = renewal_time(self._secret)
        with suppress(ReferenceError):  # the connection was collected without being closed
            while self._connection.is_open and self._connection.epoch == self._epoch:
                if time.time() >= due_at:
                    self._renew()
                    due_at = renewal_time(self._secret)
                time.sleep(_PAUSE_MIN_S)

    def _renew(self) -> None:
        try:
            user, secret = self._provider()
            # A connection cannot change its user.
            if secret != self._secret and user in ("", self._login.user):
                self._connection.update_secret(secret, self._epoch)
                self._secret = secret
        except STORE_ERRORS as exc:
            if not self._has_failed:
                log.warning(_NOT_RENEWED, self._login.peer, exc, extra={"action": "amqp_token_not_renewed"})
            self._has_failed = True
        else:
            self._has_failed = False
