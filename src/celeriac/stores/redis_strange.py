"""Warnings about unusable keys and failed maintenance, each logged at most once an hour.

These problems lose no messages, so they raise no error, but an operator needs to know about them.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable

log = logging.getLogger("celeriac.redis")

_AGAIN_S = 3600.0
_LOGGED_MAX = 1000
"""The maximum number of distinct warnings. More than this suggests that the server belongs to another application."""
_CHARS_MAX = 300
_PUT_ASIDE = "put aside"
_WRONG_TYPE = (
    "the key %(key)r on the Redis server has the wrong type, so work that needs it is on hold; rename or delete "
    "it, or use another global_keyprefix"
)
_RENAMED = "the key %(key)r on the Redis server had the wrong type and was renamed to '%(key)s:put-aside'"
_REFUSED = "the Redis server refused access to the key %(key)r, so work that needs it is on hold: %(error)s"

_logged_at: dict[str, float] = {}


def log_bad_keys(keys: Iterable[bytes]) -> None:
    """Log the unusable keys that a script reported.

    An entry is a key name, optionally followed by a newline and either the action taken or the server's error.
    """
    for key in keys:
        name, _, more = key.decode("utf-8", "backslashreplace")[: 2 * _CHARS_MAX].partition("\n")
        if not _should_log(f"key {name} {more}"):
            continue
        if more == _PUT_ASIDE:
            text, action = _RENAMED, "key_put_aside"
        else:
            text, action = (_REFUSED, "key_refused") if more else (_WRONG_TYPE, "key_strange")
        log.warning(text, {"key": name, "error": more}, extra={"action": action, "data": {"key": name, "error": more}})


def log_sweep_failure(what: str, error: BaseException) -> None:
    """Log that one part of a sweep failed. The other parts still run."""
    text = f"{type(error).__name__}: {error}"[:_CHARS_MAX]
    if _should_log(f"{what} {text}"):
        log.warning(
            "could not %s, will retry: %s", what, text, extra={"action": "sweep_failed", "data": {"part": what}}
        )


def _should_log(text: str) -> bool:
    now = time.monotonic()
    if now - _logged_at.get(text, -_AGAIN_S) < _AGAIN_S or (len(_logged_at) >= _LOGGED_MAX and text not in _logged_at):
        return False
    _logged_at[text] = now
    return True
