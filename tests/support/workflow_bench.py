"""An app that runs the workflows of `workflow_meaning`, and the comparison of what it does with what they mean."""

from __future__ import annotations

import functools
import itertools
import operator
import random
from collections import Counter

from celeriac import Celeriac, Task
from celeriac._core.model.workflows.canvas import is_empty
from celeriac.canvas import chain, chord, chunks, group
from celeriac.exceptions import ChordError, WorkerLostError
from celeriac.result import GroupResult
from celeriac.testing import Sandbox
from celeriac.testing.crashes import POINTS
from support.workflow_meaning import (
    BY_CHORD,
    LOST,
    REVOKED,
    Chord,
    Group,
    Interpreter,
    Leaf,
    frozen,
    grown,
    mapped,
    meaning,
    total,
)

CRASHES = [point for point in POINTS if point not in ("in_body", "before_record", "after_record")]
"""Where a process can be killed, whatever the task."""

_numbers = itertools.count()


class Bench:
    """An app with tasks that note what they are called with."""

    def __init__(self, **settings):
        self.sandbox = None
        """Whose processes tasks may kill."""
        self.numbers = {}
        """Of tasks by their ids, those that never run too."""
        self.log = []
        """What has run: the id of the task, which try it was, and what is to be counted."""
        self.replacements = {}
        learn = self.learn

        class Base(Task):
            def before_start(self, task_id, args, kwargs):
                learn(self.request.fields)

        url = f"memory://flow-{next(_numbers)}"
        self.app = app = Celeriac("flow", broker=url, set_as_current=False, task_cls=Base)
        app.conf.update(accept_content=["json", "msgpack", "pickle"], **settings)

        def run(task, args):
            *given, number = args
            self.note(task.request, (number, frozen(given)))
            return total(args)

        @app.task(bind=True, name="add")
        def add(task, *args):
            return run(task, args)

        @app.task(bind=True, name="fail")
        def fail(task, *args):
            run(task, args)
            raise ValueError(args[-1])

        @app.task(bind=True, name="flaky")
        def flaky(task, *args):
            value = run(task, args)
            if task.request.retries < 2:
                raise task.retry(countdown=0)
            return value

        @app.task(bind=True, name="kill")
        def kill(task, *args):
            if self.sandbox is not None:
                self.sandbox.kill()
            return run(task, args)

        @app.task(bind=True, name="swap")
        def swap(task, *args):
            run(task, args)
            return task.replace(self.build(self.replacements[args[-1]]))

        @app.task(bind=True, name="sent")
        def sent(task, failed_id):
            self.note(task.request, ("sent", failed_id))

        @app.task(name="inline")
        def inline(request, exc, traceback):
            self.note(request, ("inline", request.id))

    def note(self, request, what):
        self.log.append((request.id, request.retries, what))

    def learn(self, fields):
        """The numbers of the tasks that a message names, those that are to follow too."""
        own = {"args": fields.args, "kwargs": fields.kwargs, "options": {"task_id": fields.id}, "subtask_type": None}
        if fields.task != "celery.accumulate":  # it ends what has replaced a task, under that one's id
            self.numbers.update(numbers_in([own]))
        self.numbers.update(numbers_in([*(fields.chain or ()), fields.chord]))

    def build(self, node):
        """The workflow as a signature."""
        if isinstance(node, Leaf):
            return self._with_callbacks(self._task(node), node)
        if isinstance(node, Group) and node.chunked:
            made = chunks(self.app.tasks["add"], [item for part in node.parts for item in mapped(part)], 2)
        else:
            parts = [self.build(part) for part in node.parts]
            if isinstance(node, Chord):
                made = chord(parts, self.build(node.body), app=self.app)
            elif isinstance(node, Group):
                made = group(parts)
            elif node.piped and len(parts) > 1:
                made = functools.reduce(operator.or_, parts)
            else:
                made = chain(parts)
        return made if is_empty(made.expression) else self._with_callbacks(made, node)

    def _task(self, leaf):
        number, tasks = leaf.number, self.app.tasks
        if leaf.kind in {"map", "chunk"}:
            return tasks["add"].starmap(mapped(leaf))
        self.replacements[number] = leaf.by
        task = tasks["add" if leaf.kind == "late" else leaf.kind]
        made = task.si(number) if leaf.immutable else task.s(number)
        return made.set(countdown=2, expires=1) if leaf.kind == "late" else made

    def _with_callbacks(self, made, node):
        for link in node.links:
            made.link(self.build(link))
        for error in node.errors:
            made.link_error(self.app.tasks[error].s())
        return made

    def runs(self, log=None):
        """What has run, tasks by their numbers."""
        whats = [what for _, _, what in (self.log if log is None else log)]
        return Counter(
            (what[0], self.numbers.get(what[1])) if what[0] in {"sent", "inline"} else what for what in whats
        )


def numbers_in(signatures):
    """The tasks that are named there: their ids, and their numbers."""
    waiting = list(signatures)
    while waiting:
        signature = waiting.pop()
        if signature is not None:
            options, kwargs = signature["options"], signature["kwargs"]
            waiting += [options.get("chord"), *(options.get("chain") or ())]
            if signature["subtask_type"] in {"chain", "group", "chord"}:
                waiting += [kwargs.get("header"), kwargs.get("body"), *kwargs.get("tasks", ())]
            elif "task_id" in options and signature.get("task") != "celery.accumulate":  # it has a replaced task's id
                items = kwargs.get("it") or [signature["args"]]
                yield options["task_id"], items[0][-1] if items[0] else None


def shown(result):
    """What a handle shows."""
    if result is None:
        return None
    if isinstance(result, GroupResult):
        return [shown(member) for member in result.results]
    if result.state == "REVOKED":
        return REVOKED
    if result.failed():
        by_its_kind = {ChordError: BY_CHORD, WorkerLostError: LOST}
        return by_its_kind.get(type(result.result)) or (result.state, result.result.args[0])
    return (result.state, result.result)


class Case:
    """One workflow, and what it means.

    :param workflow: made up from `chance` if it is not given, with `size` tasks
    """

    def __init__(self, seed, size=1, workflow=None, on_worker=True):
        self.chance = random.Random(seed)
        self.workflow = grown(self.chance, size) if workflow is None else workflow
        self.settings = {
            "task_serializer": self.chance.choice(["json", "msgpack", "pickle"]),
            "task_allow_error_cb_on_chord_header": self.chance.random() < 0.5,
        }
        on_headers = self.settings["task_allow_error_cb_on_chord_header"]
        interpreter = Interpreter(on_headers, on_worker)
        self.expected = interpreter.run(meaning(self.workflow, on_headers))
        self.runs = interpreter.runs

    def check(self, crash=None):
        """Run it in a sandbox; how many runs came to an end. `crash` is where processes die, how many runs pass first, and
        how many die.

        Raises AssertionError if it does not do what it means, each task once.
        """
        bench = Bench(**self.settings)
        try:
            with Sandbox(bench.app) as sandbox:
                bench.sandbox = sandbox
                if crash is not None:
                    sandbox.crash_at(crash[0], after=crash[1], times=crash[2])
                result = bench.build(self.workflow).delay()
                sandbox.advance("1 minute")
                for message in sandbox.sent:
                    bench.learn(message.fields)
                assert shown(result) == self.expected
                repeats = crash is not None and crash[0] in {"after_body", "before_commit"}
                # What ran and was lost has run again, under the same ids; nothing else has.
                assert bench.runs(set(bench.log) if repeats else None) == self.runs
                (depth,) = bench.app._celeriac.producer.broker().admin.depth(["celery"])
                assert (depth.ready, depth.delayed, depth.claimed) == (0, 0, 0)
                return sum(run.state != "CRASHED" for run in sandbox.ran)
        finally:
            bench.app.close()

    def check_in_place(self):
        """The same without a worker. Raises AssertionError."""
        bench = Bench(**self.settings)
        try:
            assert shown(bench.build(self.workflow).apply()) == self.expected
            assert bench.runs() == self.runs
        finally:
            bench.app.close()
