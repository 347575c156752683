"""The form in which the name of a step or an event is stored.

A body names its steps by their items, as in ``f"save {path}"``, so a name can be any text. A journal needs names that are
short, can be shown on one line, and cannot be taken for the key of another entry. Most names are stored as they are. Any
other is stored as its printable start and a digest of the whole, such as ``save #12 ~1f0c5a7be29d4c83a6e0b714``.
"""

from __future__ import annotations

import hashlib

from celeriac._features.durable.rules.entry_keys import NAME_CHARS_MAX, UNDO_PREFIX, name_of

_START_CHARS = 100
_DIGEST_BYTES = 12


def stored_name(name: object) -> str:
    """Return the stored form of a name, which is its own stored form. Raises ValueError unless it is text that is not empty."""
    if not isinstance(name, str) or not name:
        raise ValueError("its name must be text that is not empty")

    looks_like_key = name.startswith(UNDO_PREFIX) or ("#" in name and name_of(name) != name)
    if len(name) <= NAME_CHARS_MAX and name.isprintable() and not looks_like_key:
        return name

    start = "".join(character if character.isprintable() else " " for character in name[:_START_CHARS])
    if start.startswith(UNDO_PREFIX):
        start = start.replace(":", " ", 1)
    digest = hashlib.blake2b(name.encode(errors="surrogatepass"), digest_size=_DIGEST_BYTES).hexdigest()
    return f"{start} ~{digest}"


def keys_meant_by(text: str) -> list[str]:
    """Return the entry keys for which a person's text may stand, the likeliest first.

    ``charge#2`` is the second use of ``charge``, or else a name that ends in ``#2``. A first use may be given with ``#1``.
    """
    name = name_of(text)
    if not name:
        return [text and stored_name(text)]

    suffix = text.removeprefix(name)
    use_key = stored_name(name) + ("" if suffix == "#1" else suffix)
    return [*dict.fromkeys((text, use_key, stored_name(text)))]
