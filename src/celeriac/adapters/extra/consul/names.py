"""The keys that Consul refuses since version 1.22, and the names that replace them.

The base class percent-encodes ids, so ``invoice 17`` has the key ``celery-task-meta-invoice%2017``. A newer agent decodes
such a key once more, and refuses it if that gives a space or two dots. Such a *contested* key therefore has an *alias*,
which every version accepts.

An older agent still gets the contested key, because earlier releases of Celeriac may share it. After an upgrade of
Consul, the values under those keys can be neither changed nor deleted, and can be read only with a whole prefix.
"""

from __future__ import annotations

import re
import time
from dataclasses import dataclass, field
from urllib.parse import unquote

from celeriac.adapters.extra.consul.client import ConsulClient, Pair

_CUT_ESCAPE = re.compile(r"%(?![0-9A-F]{2})")
"""The shortening of a long key can leave this, which cannot be decoded at all."""
_SURVEY_S = 300.0
"""How long a `_Survey` is used. The agent may be upgraded, and older agents of its cluster may write contested keys."""


@dataclass
class _Survey:
    """What this process knows about the contested keys."""

    ends_at: float
    """In monotonic seconds."""
    is_refused: bool
    keys: frozenset[str] = frozenset()
    """The contested keys that exist, if the agent refuses them."""
    pairs: dict[str, Pair] = field(default_factory=dict)
    """Those of them that have been read."""


class KeyNames:
    """The aliases and the contested keys below one prefix. Thread-safe."""

    def __init__(self, client: ConsulClient, prefix: str) -> None:
        self._client = client
        self._prefix = prefix
        self._survey: _Survey | None = None

    def is_contested(self, key: str) -> bool:
        """Return whether a newer agent refuses a key."""
        name = key.removeprefix(self._prefix)
        if "%" not in name:
            return False
        decoded = unquote(key)
        return " " in decoded or ".." in decoded or bool(_CUT_ESCAPE.search(name))

    def alias(self, key: str) -> str:
        """Return the alias of a contested key.

        If only inner spaces were encoded, it is Celery's key: ``invoice 17``. Otherwise each percent sign becomes "(",
        which an encoded key never contains: ``2027(2F1(20a``.
        """
        name = key.removeprefix(self._prefix)
        spaced = name.replace("%20", " ")
        is_as_in_celery = "%" not in spaced and not spaced.endswith(" ")
        return self._prefix + (spaced if is_as_in_celery else name.replace("%", "("))

    def keys(self, prefix: str) -> list[str]:
        """List the keys with a prefix. Each alias is listed as the key that it stands for."""
        names = (key.removeprefix(self._prefix) for key in self._client.keys(self._stem(prefix)))
        keys = {self._prefix + name.replace(" ", "%20").replace("(", "%") for name in names}
        return sorted(key for key in keys if key.startswith(prefix))

    def are_contested_refused(self) -> bool:
        """Return whether the agent refuses contested keys."""
        return self._current().is_refused

    def get_contested(self, key: str) -> Pair | None:
        """Return what is stored under a contested key itself, on any version of Consul."""
        survey = self._current()
        if not survey.is_refused:
            return self._client.get(key)

        if key in survey.keys and key not in survey.pairs:
            tree = self._client.get_tree(self._stem(key))
            survey.pairs.update({name: pair for name, pair in tree.items() if name in survey.keys})
        return survey.pairs.get(key)

    def _stem(self, key: str) -> str:
        """Return the start that a key shares with its alias."""
        return self._prefix + key.removeprefix(self._prefix).partition("%")[0]

    def _current(self) -> _Survey:
        survey = self._survey
        if survey is None or time.monotonic() > survey.ends_at:
            survey = _Survey(time.monotonic() + _SURVEY_S, self._client.refuses(f"{self._prefix}celeriac%20probe"))
            if survey.is_refused:
                # "celer" is the common start of the keys "celery-..." and "celeriac-kv-...".
                survey.keys = frozenset(filter(self.is_contested, self._client.keys(f"{self._prefix}celer")))
            self._survey = survey
        return survey
