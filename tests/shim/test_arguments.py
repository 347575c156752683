"""Hooks, signals, routers and overrides receive what they do in Celery 5.7, except as `arguments_in_celery.md` says."""

import json
import re
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from itertools import product
from typing import NamedTuple

import pytest

from shim.conftest import PROJECTS, PYTHON, Project
from support.paths import ROOT, celery_python

pytestmark = pytest.mark.slow

MODES = ("hooks", "overrides")
WORKER_OPTIONS = ("-Q", "celery,other", "-n", "worker@here", "--without-mingle", "--without-gossip", "-E")
NOT_CAUSED = ("beat_*", "eventlet_*", "task_internal_error", "task_rejected")
"""The signals that no scenario causes."""
UNORDERED = ("Request.*", "task_received", "task_revoked")
"""The hooks that another process calls while the task runs."""
UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
VARYING = {
    r"\d{4}-\d\d-\d\dT[\d:.]+": "<time>",
    r"gen\d+@[\w.-]+": "<origin>",
    r'(?<="pid": ")\d+': "<pid>",
    r'("Request.on_accepted".*"0": ")\d+': r"\1<pid>",
}


class Difference(NamedTuple):
    scenario: str
    name: str
    """The path of a value, after + if only Celeriac has it, and after - if only Celery does."""
    theirs: object
    ours: object


def read_calls(project):
    """Return the recorded values by task, hook and number of the call. An id is replaced by the name of its task."""
    text = (project.folder / "records.jsonl").read_text()
    runs = [record for record in map(json.loads, text.splitlines()) if record["hook"] == "run"]
    names = {run["values"]["current"]["id"].strip("'"): run["subject"] for run in runs}
    text = UUID.sub(lambda found: f"<id of {names.get(found[0], 'something else')}>", text)
    for pattern, replacement in VARYING.items():
        text = re.sub(pattern, replacement, text)
    calls = {}
    counts = defaultdict(int)
    for record in map(json.loads, text.splitlines()):
        key = (record["subject"], record["program"], record["hook"])
        calls.setdefault((*key, counts[key]), record["values"])
        if record["subject"] != "worker":  # the number of heartbeats varies
            counts[key] += 1
    return calls


def compare_values(path, theirs, ours):
    """Yield the name and both values of each part that differs."""
    if not (isinstance(theirs, dict) and isinstance(ours, dict) and theirs.get("kind") == ours.get("kind")):
        if theirs != ours:
            yield path, theirs, ours
        return
    path = theirs.get("kind", path)
    for key in theirs.keys() | ours.keys():
        if key not in ours:
            yield f"-{path}.{key}", theirs[key], None
        elif key not in theirs:
            yield f"+{path}.{key}", None, ours[key]
        else:
            yield from compare_values(f"{path}.{key}", theirs[key], ours[key])


def scenario_of(subject):
    return subject.partition(".")[0]


def order_of(calls, shared):
    """Return the shared calls in their order, by scenario and program."""
    order = defaultdict(list)
    for key in calls:
        subject, program, hook, _ = key
        if key in shared and subject != "worker" and not matches(hook, UNORDERED):
            order[scenario_of(subject), program].append(f"{subject}:{hook}")
    return order


def compare_calls(theirs, ours):
    for key in theirs.keys() | ours.keys():
        subject, _, hook, _ = key
        if key in theirs and key in ours:
            yield from (
                Difference(scenario_of(subject), *part) for part in compare_values(hook, theirs[key], ours[key])
            )
        else:
            yield Difference(scenario_of(subject), f"+{hook}" if key in ours else f"-{hook}", None, None)
    our_order = order_of(ours, theirs)
    for (scenario, program), hooks in order_of(theirs, ours).items():
        if hooks != our_order[scenario, program]:
            yield Difference(scenario, "order", hooks, our_order[scenario, program])


def matches(name, patterns):
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def listed_differences():
    """Yield the patterns of the scenarios, and one pattern of a name, for each name in the table."""
    page = (ROOT / "tests/shim/arguments_in_celery.md").read_text()
    _header, *rows = (line.strip("| ").split(" | ") for line in page.splitlines() if line.startswith("| "))
    for calls, names, _difference, _reason in rows:
        scenarios = tuple("*" if call == "any" else f"{call.replace(' ', '-')}*" for call in calls.split(", "))
        for name in re.findall(r"`(.+?)`", names):
            choices = (part.split(", ") for part in re.split(r"[{}]", name))
            yield from ((scenarios, "".join(parts)) for parts in product(*choices))


def test_the_table_lists_exactly_the_differences_from_celery(tmp_path, redis_url):
    if celery_python() is None:
        pytest.skip("real Celery is not installed; run `make peers`")
    hooks = set()

    def run(database, mode, python):
        store = f"{redis_url.rpartition('/')[0]}/{database}"
        project = Project(PROJECTS / "recorded", tmp_path / str(database), store, python)
        project.environment["RECORDED"] = mode
        printed = project.run_with_worker("jobs", "python", "client.py", options=WORKER_OPTIONS)
        if python != PYTHON:
            hooks.update(printed.split())
        return read_calls(project)

    with ThreadPoolExecutor() as threads:
        our_runs = threads.map(run, (1, 2), MODES, [PYTHON] * 2)
        their_runs = list(threads.map(run, (3, 4), MODES, [celery_python()] * 2))
    our_runs = list(our_runs)
    called = {hook for calls in (*their_runs, *our_runs) for _, _, hook, _ in calls}
    assert [hook for hook in hooks - called if not matches(hook, NOT_CAUSED)] == []

    found = [each for runs in zip(their_runs, our_runs, strict=True) for each in compare_calls(*runs)]
    unlisted = {(each.scenario, each.name): each for each in found}
    stale = []
    for scenarios, name in listed_differences():
        covered = [each for each in found if each.name == name and matches(each.scenario, scenarios)]
        if not covered:
            stale.append(name)
        for each in covered:
            unlisted.pop((each.scenario, each.name), None)
    assert not unlisted, "\n".join(map(str, unlisted.values()))
    assert not stale, f"no longer different: {stale}"
