"""Checking the sentences that users read."""

import re

_BARE_ID = re.compile(r"(?<!\[)[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}(?!\.?$)")


def bare_ids_in(sentence: str) -> list[str]:
    """Return the UUIDs that neither end a sentence nor follow a name, as in ``shop.pay[ID]``."""
    return _BARE_ID.findall(sentence)
