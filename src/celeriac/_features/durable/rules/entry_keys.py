"""The keys of the entries in a journal, which tell the calls of the body from notes and undos."""

from __future__ import annotations

import re

NAME_CHARS_MAX = 200
NOTE_PREFIX = "\t"
"""Starts the key of a note, which is a record that no durable call has made. No stored name contains it."""
VERSION_CHECK_PREFIX = 2 * NOTE_PREFIX
"""Starts the key of a recorded answer of `durable.changed`."""
BLOCK_PREFIX = NOTE_PREFIX + "block "
"""Starts the key of the note of a block. The block's own key follows, such as ``charge`` or ``charge#2``."""
UNDO_PREFIX = "undo:"
"""Starts the keys of the calls that a task makes for its undos, outside the path of its body. No stored name begins so."""
MEMBERS_KEY = UNDO_PREFIX + "members"
"""The key of the wait for the members that have to stop before an undo."""
_OCCURRENCE = re.compile(r"#\d+\Z")
_FORGOTTEN = re.compile(r"#0\d+\Z")


def key_of(name: str, occurrence: int) -> str:
    """Return the key of the entry for the use of a name with this number, from 1: ``charge``, then ``charge#2``."""
    return name if occurrence == 1 else f"{name}#{occurrence}"


def name_of(key: str) -> str:
    """Return the name in the key of an entry, such as ``charge`` for ``charge#2``."""
    return _OCCURRENCE.sub("", key)


def undo_key(block_key: str) -> str:
    """Return the key of the call that undoes a block: ``undo: charge`` for ``charge``."""
    return f"{UNDO_PREFIX} {block_key}"


def undone_block(key: str) -> str | None:
    """Return the key of the block that the entry with this key undoes, or None if that entry is no undo."""
    prefix = undo_key("")
    return key.removeprefix(prefix) if key.startswith(prefix) else None


def is_forgotten_block(key: str) -> bool:
    """Return whether `without_steps` has made this key of a block or of its note."""
    return _FORGOTTEN.search(key) is not None and not key.startswith(UNDO_PREFIX)


def is_on_path(key: str) -> bool:
    """Return whether an entry is a call of the body, which a replay gets to, and neither a note nor an undo."""
    return not key.startswith((NOTE_PREFIX, UNDO_PREFIX))
