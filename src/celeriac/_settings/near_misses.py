"""Recognition of names that are meant as a setting and are not one, in a configuration or in the environment.

They cause only a warning, because an application may keep settings of its own in `app.conf`. A name is not reported if
the setting that it resembles is set too, since it is then most likely a variable that supplies the value.

In this module, `given` has the settings that the app has set explicitly, and `meant` the settings that a name probably
stands for. A *setting group* is the beginning of a setting's name, such as ``task_``. A setting is *used* if it takes
effect in Celeriac, and only such settings are suggested.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cache

from celeriac._core.model.calls.options import TASK_OPTIONS
from celeriac._core.rules.guesses import meanings_of
from celeriac._core.rules.options import nearest
from celeriac._settings.defaults import ENVIRONMENT, OLD_NAMES, SETTINGS

_CELERY_GROUPS = ("task_", "worker_", "beat_", "broker_", "result_")
_GROUPS = (*_CELERY_GROUPS, "workflow_", "error_mail_", "webhook_", "dead_letter_", "security_", "encryption_")
"""How the settings of Celeriac itself begin. Names such as ``redis_...`` or ``s3_...`` are common in any application."""

_PREFIXES = {"celery_": "", "celeriac_": "", "celeryd_": "worker_", "celerybeat_": "beat_"}
"""A prefix that marks a name as meant for Celeriac, and the group that it stands for."""

_OLD_PREFIXES = ("CELERY_", "CELERYD_", "CELERYD_TASK_", "CELERYBEAT_")
_LIKELY_OWN = re.compile(r"(?!concurrency$|queues$|routes$)[a-z]+|log_\w+|default_exchange")
"""Names that equal an old name without its prefix, but are more likely the application's own variables.

These are all single words except the three that are listed, names that begin with ``log_``, and ``default_exchange``.
"""

_BROKER = "broker_url"
"""A missing `broker_url` is reported by `celeriac._settings.default_store` instead, with the name that was used."""

_SHORT_NAMES = {
    "backend": ("result_backend",),
    "backend_url": ("result_backend",),
    "always_eager": ("task_always_eager",),
}

_UNITS = frozenset({"s", "sec", "secs", "seconds", "ms"})
_SUGGESTIONS_MAX = 3

COMMAND_VARIABLES = frozenset(
    f"CELERY_{name}"
    for name in (
        "BEAT_ENABLE_REMOTE_CONTROL", "BEAT_SCHEDULE", "BEAT_SCHEDULER", "WORKER_ASYNC_SLOTS", "WORKER_AUTOSCALE",
        "WORKER_CONCURRENCY", "WORKER_HTTP_HOST", "WORKER_HTTP_PORT", "WORKER_LOG_JSON", "WORKER_MAX_MEMORY_PER_CHILD",
        "WORKER_MAX_TASKS_PER_CHILD", "WORKER_POOL", "WORKER_PREFETCH_MULTIPLIER", "WORKER_STATEDB",
        "WORKER_TASK_HISTORY", "WORKER_POOL_START_METHOD",
        *(f"{command}_{option}" for command in ("BEAT", "WORKER") for option in ("GID", "LOGFILE", "PIDFILE", "UID", "UMASK")),
    )
)  # fmt: skip
"""The variables that set an option of a command, and whose names resemble a setting."""


def describe_ineffective(findings: Iterable[tuple[str, str]]) -> str:
    """Return the text of the warning for pairs of a name and advice."""
    return "settings without effect here: " + "; ".join(f"{name}: {advice}" for name, advice in findings)


def find_near_misses(names: Iterable[str], given: Collection[str]) -> Iterator[tuple[str, str]]:
    """Yield the name and the advice for each of `names` that resembles a setting which is not among `given`."""
    for name in names:
        if name in SETTINGS or name in OLD_NAMES:
            continue
        meant = _meant_settings(name)
        if meant and meant[0] not in given and meant[0] != _BROKER:
            yield name, f"not a setting; did you mean {' or '.join(meant)}?"
        elif not meant and (option := _meant_task_option(name)):
            yield name, f"not a setting; give {option} to a task, or to all tasks in task_annotations"


def find_outside_namespace(names: Iterable[str], prefix: str, given: Collection[str]) -> Iterator[tuple[str, str]]:
    """Yield the name and the advice for each setting that is not read because it lacks the namespace's `prefix`."""
    if prefix not in {"CELERY_", "CELERIAC_"}:  # the other names may belong to a second app
        return
    for name in names:
        if name.startswith(prefix) or not name.startswith(("CELERY", "CELERIAC_", "BROKER_")):
            continue
        meant = OLD_NAMES.get(name) or _without_prefix(name)
        if _is_used(meant) and meant not in given and meant != _BROKER:
            yield name, f"outside the namespace; write {prefix}{meant.upper()}"


def find_unread(names: Iterable[str], given: Collection[str]) -> Iterator[str]:
    """Yield each of `names` that stands for a setting in the namespace ``CELERY``, if that setting is not `given`."""
    for name in names:
        meant = _without_prefix(name)
        if name.startswith("CELERY_") and _is_used(meant) and meant not in given and meant != _BROKER:
            yield name


def find_in_environment(environment: Mapping[str, str], given: Mapping[str, object]) -> Iterator[tuple[str, str]]:
    """Yield the name and the advice for each variable that resembles a setting, and that nothing has read."""
    for variable in environment:
        if not variable.startswith(("CELERY_", "CELERIAC_")) or variable in COMMAND_VARIABLES:
            continue
        name = _without_prefix(variable)
        if variable in ENVIRONMENT.get(name, ()) or not environment[variable]:
            continue
        if variable.endswith("_PORT"):  # Kubernetes sets it for each service, such as celery-worker
            continue

        # Deployments have many variables for their own scripts, most of them about workers. A name about workers or
        # beat is therefore compared only by its spelling, and not also by its words, which would match too many.
        meant = _SHORT_NAMES.get(name) or _in_group(name, by_words=not name.startswith(("worker_", "beat_")))
        if not meant or (meant[0] == _BROKER and _BROKER not in given):
            continue

        # The variable is either a misspelling of one that is read, or stands for a setting that no variable supplies.
        # It is not reported if the configuration shows that the program has read it by itself.
        if meant[0] in ENVIRONMENT and nearest(name, meant):
            if given.get(meant[0]) != environment[variable]:
                yield variable, f"not read from the environment; did you mean {ENVIRONMENT[meant[0]][0]}?"
        elif meant[0] not in given:
            yield variable, f"not read from the environment; set {' or '.join(meant)} in the app's configuration"


def _is_used(name: str) -> bool:
    return name in SETTINGS and SETTINGS[name].status == "used"


def _without_prefix(name: str) -> str:
    lower = name.lower()
    for prefix, group in _PREFIXES.items():
        if lower.startswith(prefix):
            return group + lower.removeprefix(prefix)
    return lower


def _meant_settings(written: str) -> tuple[str, ...]:
    """Return the settings that a name probably means, the most likely first.

    The first rule that applies decides:

    - A setting with one of the `_PREFIXES`, such as ``celery_task_routes``, means that setting.
    - An uppercase name without a prefix counts only if it begins like one of Celery's settings.
    - One of the `_SHORT_NAMES` means what that table says.
    - An old name in lowercase or without its prefix means the new name, unless it is likely the application's own.
    - Any other name is compared with the settings by its spelling and its words.
    """
    name = _without_prefix(written)
    is_prefixed = name != written.lower()

    if is_prefixed and _is_used(name):
        return (name,)
    if written.isupper() and not is_prefixed:  # Flask's whole configuration is often passed in
        return _in_group(name, by_words=False) if name.startswith(_CELERY_GROUPS) else ()
    if name in _SHORT_NAMES:
        return _SHORT_NAMES[name]

    if is_prefixed or not _LIKELY_OWN.fullmatch(name):
        for prefix in _OLD_PREFIXES:
            new = OLD_NAMES.get(prefix + name.upper(), "")
            if _is_used(new):
                return (new,)

    return _in_group(name, by_words=not _meant_task_option(name))


def _meant_task_option(name: str) -> str:
    """Return the task option in a name such as ``task_max_retries``, or an empty string."""
    if not name.startswith("task_"):
        return ""
    rest = name.removeprefix("task_")
    candidates = (rest, *meanings_of(rest), *meanings_of(rest.removeprefix("default_")))
    return next((option for option in candidates if option in TASK_OPTIONS and "_" in option), "")


def _in_group(name: str, *, by_words: bool) -> tuple[str, ...]:
    """Return the settings that a name in one of the `_GROUPS` resembles by its spelling or, if asked, by its words."""
    if name in SETTINGS:
        return (name,) if name in _words_by_setting() else ()
    close = nearest(name, _words_by_setting())
    if close is not None:
        return (close,)
    if not name.startswith(_GROUPS):
        return ()
    if (of_option := f"task_{_meant_task_option(name)}") in SETTINGS:
        return (of_option,)
    return _with_same_words(name) if by_words else ()


def _with_same_words(name: str) -> tuple[str, ...]:
    """Return the closest settings, if `name` has only words that settings have, and most of the words of one of them."""
    words = _words(name)
    known = _words_by_setting()
    if not set(words) <= {word for each in known.values() for word in each}:
        return ()
    # For each setting with the same first word, the number of words that it shares with the name.
    shared = {setting: len(set(words) & set(each)) for setting, each in known.items() if each[0] == words[0]}
    # At least one setting must share two or more words with the name, and more than half of its own words.
    if not any(count > 1 and 2 * count > len(known[setting]) for setting, count in shared.items()):
        return ()
    # A setting with exactly these words wins. Otherwise those that share the most do: first the ones that begin with
    # the same two words, and then the shorter ones.
    same = [setting for setting in shared if set(known[setting]) == set(words)]
    closest = [setting for setting, count in shared.items() if count == max(shared.values())]
    closest.sort(key=lambda setting: (known[setting][:2] != words[:2], len(known[setting])))
    return tuple(same or closest[:_SUGGESTIONS_MAX])


def _words(name: str) -> tuple[str, ...]:
    """Return the words of a name, without units and plural endings."""
    return tuple(word.removesuffix("s") for word in name.split("_") if word not in _UNITS)


@cache
def _words_by_setting() -> Mapping[str, tuple[str, ...]]:
    return {name: _words(name) for name in SETTINGS if name.startswith(_GROUPS) and _is_used(name)}
