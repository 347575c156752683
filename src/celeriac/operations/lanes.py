"""The selection of messages by search words, and of the lanes in which the tasks with one key wait.

An operator thinks of a *key*, such as ``tenant=acme``. A broker knows only *lanes*, whose names hold a digest of the
key. This module translates between the two. Where the value of a key is hidden, the name of its lane stands in for it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial

from celeriac._client.key_secret import has_key_secret, key_secret
from celeriac._core.limits.definitions import joint_digest, limit_keys
from celeriac._core.limits.lanes import FAIR, LIMIT, ORDER, is_lane_of, keyed_lane, lane_within, limit_lane, pause_lane
from celeriac._core.model.errors import InvalidArgument
from celeriac._core.model.hidden import HiddenArguments
from celeriac._core.model.message import LANE_CHARS_MAX, Message
from celeriac._core.model.policy import TaskPolicy
from celeriac._core.model.ports import Lanes
from celeriac._core.monitoring.search import Search, parameters_of, search_word
from celeriac.operations.connections import Connections
from celeriac.operations.messages import head_of

UNREADABLE = (
    "not selected, although they may match: their arguments are too long, hidden or encrypted, or the app cannot "
    "name the positional ones, because it does not know their task or a decorator may shift them."
)
"""The warning about the tasks that search words could not be compared with."""
_SEARCHED_MAX = 1000
_EXPECTED = "expected a key such as tenant=acme, or another one that `celeriac queues keys` shows"
_LANE_NAME = re.compile(rf"(?:{FAIR}|{ORDER}|{LIMIT})\S*:[0-9a-f]{{32}}\S*")


class LaneSelection:
    """The lanes in which the tasks with one key can wait.

    Args:
        connections: Gives the app's tasks, whose limits have lanes too.
        names: The lanes to which such tasks are sent.
        key: The values of the key's parameters, or nothing if they are not known.
        label: What was selected, for operators.
    """

    def __init__(self, connections: Connections, names: Iterable[str], key: Mapping[str, str], label: str) -> None:
        self.label = label
        self._names = set(names)
        self._knows_all_names = True
        self.key = key
        fair_lanes = [name for name in self._names if name.startswith(FAIR)]
        for task in connections.app._celeriac.load_tasks().values():
            self._add_lanes_of_limits(task._celeriac.policy, key, fair_lanes)
        self._kinds = {_kind_of(name) for name in self._names}
        self._endings = tuple(lane_within("", name) for name in fair_lanes)

    def _add_lanes_of_limits(self, policy: TaskPolicy, key: Mapping[str, str], fair_lanes: Iterable[str]) -> None:
        """Add the lanes in which a task's calls wait for its limits or its pause. Workers move those of a fair lane there."""
        if policy.limits is None:
            if policy.lane is not None:
                own_lanes = [fair for fair in fair_lanes if is_lane_of(policy.lane, fair)]
                self._names.update(lane_within(pause_lane(policy.name), fair) for fair in own_lanes)
            return
        parameters = {one.name for group in policy.limits.key_groups for one in group}
        known = {**dict.fromkeys(parameters, ""), **key}
        own = limit_lane(policy.name, joint_digest(limit_keys(policy.limits, (), known)))
        if parameters and parameters == key.keys():
            self._names.add(own)
        for fair in fair_lanes:
            if policy.lane is not None and not is_lane_of(policy.lane, fair):
                continue
            if parameters <= key.keys():
                self._names.add(lane_within(own, fair))
            elif policy.lane is not None:
                self._knows_all_names = False

    def names_in(self, lanes: Lanes, queue: str) -> list[str]:
        """Return the names of the selected lanes. Those that depend on further keys are looked for in the queue."""
        stored = () if self._knows_all_names else lanes.largest_lanes(queue, _SEARCHED_MAX)
        return sorted(self._names.union(lane.name for lane in stored if self.has(lane.name)))

    def has(self, lane: str) -> bool:
        """Return whether a lane is selected."""
        return lane in self._names or (lane.startswith(LIMIT) and lane.endswith(self._endings))

    def compare(self, lane: str) -> bool | None:
        """Return whether the tasks of a lane have the key, or None if the lane is by other parameters."""
        if self.has(lane):
            return True
        return False if _kind_of(lane) in self._kinds else None


def _kind_of(lane: str) -> str:
    """Return the part of a lane's name that does not depend on the value of its key."""
    return lane.rpartition(":")[0]


def select_lanes(connections: Connections, text: str) -> LaneSelection:
    """Return the lanes of a key such as ``tenant=acme``, or those of a lane's name. Raises InvalidArgument."""
    text = text.strip()
    is_printable = all("!" <= char <= "~" for char in text)
    if text.startswith((FAIR, ORDER, LIMIT)) and is_printable and len(text) <= LANE_CHARS_MAX:
        return LaneSelection(connections, [text], key={}, label=text)
    words = Search(text, field="key")
    key = dict(words.values)
    if words.has_plain_words or not key or len(key) < len(words.values):
        raise InvalidArgument("key", f"{_EXPECTED}, not {text[:100]!r}")
    return _lanes_of_key(connections, key, text)


def _lanes_of_key(connections: Connections, key: Mapping[str, str], text: str) -> LaneSelection:
    conf = connections.app.conf
    secret = key_secret(conf)
    fair = keyed_lane(FAIR, key, secret)
    hidden = HiddenArguments.of(conf["task_hidden_arguments"] or ())
    names = [part for name in key for part in name.split(".")]
    is_secret = has_key_secret(conf) or (hidden is not None and any(map(hidden.has_name, names)))
    return LaneSelection(connections, [fair, keyed_lane(ORDER, key, secret)], key, label=fair if is_secret else text)


def key_names(policy: TaskPolicy) -> list[str]:
    """Return the parameters of a task's `fair_by` or `ordered_by`, and then those of its limits."""
    names = [] if policy.lane is None else [*policy.lane.names]
    if policy.limits is not None:
        names += [one.name for group in policy.limits.key_groups for one in group]
    return list(dict.fromkeys(names))


def _lane_key_names(policy: TaskPolicy) -> Sequence[str]:
    """Return the parameters by which the calls of a task are put into lanes."""
    return key_names(policy) if policy.lane is None else policy.lane.names


def tasks_outside(connections: Connections, queue: str, key: Mapping[str, str]) -> list[str]:
    """Return the tasks of a queue that a search for a key can find, but that do not wait in its lanes."""
    found = []
    for name, task in connections.app._celeriac.load_tasks().items():
        policy = task._celeriac.policy
        if not key or key.keys() == set(_lane_key_names(policy)):
            continue
        is_declared = key.keys() <= set(key_names(policy))
        is_taken = key.keys() <= {one.name for one in parameters_of(task) or ()}
        if is_declared or (is_taken and task._celeriac.usual_queue() in {None, queue}):
            found.append(name)
    return found


def key_of_lane(connections: Connections, lane: str, message: Message) -> str:
    """Return the key of a lane, as one of its messages shows it. If that does not, return the name of the lane."""
    task = connections.app._celeriac.load_tasks().get(message.task)
    if task is None:
        return lane
    names = _lane_key_names(task._celeriac.policy)
    head = head_of(message)
    arguments = connections.search(None).arguments(message.task, head.argsrepr, head.kwargsrepr)
    text = " ".join(search_word(name, arguments.get(name, "")) for name in names)
    with suppress(InvalidArgument):  # it has no key, or one that cannot be written as search words
        if select_lanes(connections, text).has(lane):
            return text
    return lane


class CallMatcher:
    """Search words for messages. The lane answers for a key that the arguments do not show. Raises InvalidArgument."""

    def __init__(self, connections: Connections, search: str | None) -> None:
        self.words = connections.search(search)
        self._connections = connections
        self._named = [select_lanes(connections, word) for word in (search or "").split() if _LANE_NAME.fullmatch(word)]
        self._lanes_by_key: dict[tuple[tuple[str, str], ...], LaneSelection] = {}

    def __bool__(self) -> bool:
        """Return whether a message may fail to match."""
        return bool(self.words)

    def compare(self, message: Message, *texts: str | None) -> bool | None:
        """Return whether a message matches, or None if it cannot be told. Plain words are also looked for in `texts`."""
        if not self.words:
            return True
        if not all(lanes.has(message.lane) for lanes in self._named):
            return False
        head = head_of(message)
        knows = partial(self._lane_has_value, message.lane) if message.lane else None
        texts = (message.id, head.shadow, *texts, *(lanes.label for lanes in self._named))
        return self.words.compare(message.task, head.argsrepr, head.kwargsrepr, texts, knows)

    def _lane_has_value(self, lane: str, name: str, value: str) -> bool | None:
        known = self._lanes_of((name, value)).compare(lane)
        if known is None and dict(self.words.values)[name] == value:  # a key may have several parameters
            return self._lanes_of(*self.words.values).compare(lane)
        return known

    def _lanes_of(self, *key: tuple[str, str]) -> LaneSelection:
        if key not in self._lanes_by_key:
            self._lanes_by_key[key] = _lanes_of_key(self._connections, dict(key), text="")
        return self._lanes_by_key[key]
