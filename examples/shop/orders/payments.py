"""The client of the payment provider."""

from decimal import Decimal
from http import HTTPStatus

import httpx
from django.conf import settings

TIMEOUT_S = 20

# `httpx.post` would load the certificates for each request, and keep them in memory until a garbage collection.
_client = httpx.Client(timeout=TIMEOUT_S)


class ProviderUnavailable(Exception):
    """Try again with the same key. The request may have been carried out."""


class CardDeclined(Exception):
    """Do not try again."""


def charge(card_token: str, amount: Decimal, reference: str, key: str) -> None:
    """Charge a card, once for each `key`."""
    _post("/charges", {"reference": reference, "card": card_token, "amount": str(amount)}, key)


def refund(reference: str, key: str) -> None:
    """Refund what was charged under `reference`, if anything was, once for each `key`."""
    _post("/refunds", {"reference": reference}, key)


def _post(path: str, body: dict[str, str], key: str) -> None:
    try:
        response = _client.post(settings.PAYMENT_URL + path, json=body, headers={"Idempotency-Key": key})
    except httpx.TransportError as error:
        raise ProviderUnavailable(repr(error)) from error
    if response.status_code == HTTPStatus.TOO_MANY_REQUESTS or response.is_server_error:
        raise ProviderUnavailable(f"status {response.status_code}")
    if response.status_code == HTTPStatus.PAYMENT_REQUIRED:
        raise CardDeclined
    response.raise_for_status()
