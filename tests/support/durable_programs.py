"""Random durable tasks, as source code, and what happens to them from outside. `support.durable_execution` runs them.

In the source, `execution` has the functions of steps, and `run` notes what the body sees, and the edges of its blocks. Every duration is a multiple of
`UNIT_S` and every action has an offset of its own, so that no two things are due at the same time.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Literal, NamedTuple

UNIT_S = 1000
TASK_TRIES = 2
"""The attempts that a task's own retry options give to a step."""
EVENTS = ("approved", "rejected")
LAST_EVENT = "go"
"""The only event that is awaited without a timeout. It is sent whenever nothing else happens."""

_NAMES = ("a", "b", "c")
_VALUES = ("number", "verdict", "debts", "pair")
_DEPTH_MAX = 2
_CALL_TIMEOUT_S = UNIT_S + 20
_ERRORS = "Declined, ConnectionError, ChordError, durable.WaitTimeout, TaskRevokedError"


class Action(NamedTuple):
    at_s: int
    kind: Literal["event", "repeated event", "malformed event", "duplicate", "revoke"]
    event: str


class Edit(NamedTuple):
    """A change to one step of the main task. The source has both releases, and asks which is deployed."""

    kind: Literal["add", "rename", "remove"]
    is_guarded: bool
    after_runs: int


@dataclass
class Program:
    seed: int
    bodies: dict[str, list[str]] = field(default_factory=dict)
    """The lines of each task. The one that is sent is named main."""
    actions: list[Action] = field(default_factory=list)
    edit: Edit | None = None
    needs_worker: bool = False
    """Whether it depends on events, time or cancellation, which eager mode lacks."""

    @property
    def source(self) -> str:
        return "\n\n".join("\n".join(lines) for lines in self.bodies.values())

    def __str__(self) -> str:
        return "\n".join(
            [f"# seed {self.seed}, {self.edit}", self.source, "", *(f"# {action}" for action in self.actions)]
        )


def generate(seed: int, *, is_async: bool, with_edit: bool = False) -> Program:
    generator = _Generator(seed, is_async, with_edit)
    program = generator.generate()
    if with_edit:
        generator.add_edit()
    return program


def _indented(lines: list[str]) -> list[str]:
    return [f"    {line}" for line in lines]


class _Generator:
    def __init__(self, seed: int, is_async: bool, with_edit: bool) -> None:
        self.finally_depth = 0
        """How many ``finally`` blocks a suspension would meet here. A sleep or a wait is refused under any."""
        self.chance = random.Random(seed)
        self.is_async = is_async
        self.program = Program(seed)
        self.sites = itertools.count(1)
        # A few kinds of statement meet each other more often than all of them would.
        self.simple = [
            self.step,
            *self.chance.sample([self.loop, self.sleep, self.wait, self.call, self.concurrent], 3),
        ]
        self.has_undos = self.chance.random() < 0.75
        self.is_in_child = False
        self.is_cancelled = self.chance.random() < 0.4
        # A revocation during a step stops the task at its next call, which differs between two releases.
        self.steps_revoke = self.is_cancelled and not with_edit

    def generate(self) -> Program:
        self.program.needs_worker = self.is_cancelled
        self.task("main", depth=0)
        kinds = ["duplicate"]
        if self.wait in self.simple:
            kinds += ["event", "event", "event", "repeated event", "malformed event"]
        chosen = self.chance.choices(kinds, k=self.chance.randint(0, min(6, 2 * len(kinds))))
        if self.is_cancelled:
            chosen.insert(self.chance.randint(0, len(chosen)), "revoke")
        for position, kind in enumerate(chosen, start=1):
            at_s = self.chance.choice([0, *(units * UNIT_S + position * 100 for units in range(4))])
            self.program.actions.append(Action(at_s, kind, self.chance.choice(EVENTS)))
        self.program.actions.sort(key=lambda action: action.at_s)
        return self.program

    def add_edit(self) -> None:
        """Make the main task a loop with a sleep in each cycle, and put an edited step before one of its calls."""
        edit = Edit(
            self.chance.choice(["add", "rename", "remove"]), self.chance.random() < 0.5, self.chance.randint(1, 3)
        )
        self.program.edit = edit
        steps = {
            name: self.durable("step", repr(name), "execution.edit_effects.append", f"({name!r}, visit)")
            for name in ("old", "new")
        }
        edited = [
            "visit = run.visits",
            f"if execution.is_deployed and {'durable.changed(__name__)' if edit.is_guarded else True}:",
            f"    {'pass' if edit.kind == 'remove' else steps['new']}",
            "else:",
            f"    {'pass' if edit.kind == 'add' else steps['old']}",
            "run.visit()",
        ]
        if self.has_undos:  # a task that waits for an undo before its next call has not passed the edited place
            edited.insert(0, self.durable("step", repr("before the edit"), "int"))
        body = self.program.bodies["main"]
        cycle = [*body[3:-1], f"    run.waited({self.durable('sleep', repr('cycle'), UNIT_S)})"]
        position = self.chance.choice(
            [
                index
                for index, line in enumerate(cycle)
                if "durable." in line and line[-1] != ":" and "cancel(" not in line
            ]
        )
        margin = cycle[position].removesuffix(cycle[position].lstrip())
        cycle[position:position] = [margin + line for line in edited]
        body[3:-1] = _indented(["for _ in range(3):", *cycle])

    def task(self, name: str, depth: int) -> None:
        self.program.bodies[name] = [
            "@durable_task",
            f"{'async def' if self.is_async else 'def'} {name}(self):",
            *_indented(["run = execution.begin(self)", *self.suite(depth, most=5), "return run.seen"]),
        ]

    def suite(self, depth: int, most: int = 2) -> list[str]:
        lines = []
        for _ in range(self.chance.randint(most // 2, most)):
            is_compound = depth < _DEPTH_MAX and self.chance.random() < 0.5
            kinds = [self.branch, self.repeat, self.guarded, self.guarded] if is_compound else self.simple
            lines += self.undoable(self.chance.choice(kinds), depth + 1)
        return lines

    def undoable(self, statement: Callable[[int], list[str]], depth: int) -> list[str]:
        """Return a statement, perhaps in some blocks, each of which comes before its step, after it, or has none."""
        if not self.has_undos or self.chance.random() < 0.6:
            return statement(depth)

        self.program.needs_worker |= self.is_in_child  # eager mode does not undo a failed member
        site = next(self.sites)
        place = self.chance.choice(["before", "before", "after", "alone"])
        # A name that other steps have too may be counted differently for blocks, so its block may be undone in doubt.
        has_own_name = self.chance.random() < 0.7 or place == "alone"
        name = f"own {site}" if has_own_name else self.chance.choice(_NAMES)
        step = [] if place == "alone" else self.step(depth, name)
        revokes = self.steps_revoke and self.chance.random() < 0.2
        facts = f"precedes_step={place == 'before'}, has_own_name={has_own_name}"
        opening = f"with run.undo({name!r}, {site}, {revokes=}, {facts}):"

        inner = self.undoable(statement, depth)
        is_handled = self.chance.random() < 0.3
        if is_handled:
            inner += self.chance.choice([self.refuse, partial(self.step_with, "is_declined=True")])()
        elif self.chance.random() < 0.1:
            inner += ["if run.is_odd():", *_indented(self.chance.choice([self.give_up, self.refuse])())]

        lines = [*step, opening, *_indented(inner)] if place == "after" else [opening, *_indented([*step, *inner])]
        if self.steps_revoke and not self.is_in_child and self.chance.random() < 0.15:
            lines = [*self.step_with("revokes=True"), *lines]  # the cancellation meets the edge of the block
        if is_handled:
            handler = ["run.see(error)", *self.chance.choice([[], self.step(0)])]
            lines = ["try:", *_indented(lines), f"except ({_ERRORS}) as error:", *_indented(handler)]
        return lines

    def step_with(self, behavior: str) -> list[str]:
        function = f"execution.{'a' * self.is_async}number"
        work = f"run.work({next(self.sites)}, durable.key('d'), {behavior})"
        return [f"run.see({self.durable('step', repr('d'), function, work)})"]

    def give_up(self) -> list[str]:
        return [self.durable("cancel", repr("no stock"))]

    def refuse(self) -> list[str]:
        return [f"raise Declined({next(self.sites)}, Verdict.FRAUD)"]

    # Compound statements

    def branch(self, depth: int) -> list[str]:
        return ["if run.is_odd():", *_indented(self.suite(depth)), "else:", *_indented(self.suite(depth))]

    def repeat(self, depth: int) -> list[str]:
        return ["for _ in range(2):", *_indented(self.suite(depth))]

    def guarded(self, depth: int) -> list[str]:
        has_finally = self.chance.random() < 0.25
        self.finally_depth += has_finally
        lines = ["try:", *_indented(self.suite(depth, most=3))]
        self.finally_depth -= has_finally

        if has_finally:
            # A step comes first, because it stops a suspended body from seeing more.
            last_steps = [*self.step(depth), *self.suite(depth, most=1)]
            return [*lines, "finally:", "    if not run.is_killed:", *_indented(_indented(last_steps))]
        error = f"error_{depth}"  # the end of an inner handler deletes its variable
        handler = [f"run.see({error})", *self.suite(depth)]
        if self.chance.random() < 0.25:
            handler.append(self.chance.choice(["raise", "raise", self.durable("cancel", error)]))
        return [*lines, f"except ({_ERRORS}) as {error}:", *_indented(handler)]

    # Durable calls

    def durable(self, function: str, *arguments: object) -> str:
        listed = ", ".join(str(argument) for argument in arguments if argument)
        if self.is_async:
            return f"await durable.a{function}({listed})"
        return f"durable.{function}({listed})"

    def named(self, name: str) -> tuple[str, int]:
        """Return a name or a Step as source, and the number of attempts that it allows."""
        if self.chance.random() < 0.6:
            return repr(name), TASK_TRIES
        retries = self.chance.randint(0, 3)
        options = f"autoretry_for=(ConnectionError, ChordError), max_retries={retries}, default_retry_delay={UNIT_S}"
        return f"durable.Step({name!r}, {options})", retries + 1

    def work(self, name: str, depth: int, tries: int | None = None, may_revoke: bool = False) -> str:
        """Return the source of a `Work`. It fails more often in a block, which may catch the error."""
        fields = [str(next(self.sites)), f"durable.key({name!r})"]
        if self.chance.random() < 0.3:
            fields.append(f"outages={self.chance.randint(1, depth + 1)}, tries={tries}")
        if self.chance.random() < 0.1 * (depth - 1):
            fields.append("is_declined=True")
        if may_revoke and self.steps_revoke and not self.is_in_child and self.chance.random() < 0.15:
            fields.append("revokes=True")
        if name not in ("items", "call") and self.chance.random() < 0.3:
            fields.append("is_cut_off=True")
        return f"run.work({', '.join(fields)})"

    def step(self, depth: int, name: str = "") -> list[str]:
        name = name or self.chance.choice(_NAMES)
        named, tries = self.named(name)
        function = f"execution.{'a' * self.is_async}{self.chance.choice(_VALUES)}"
        return [f"run.see({self.durable('step', named, function, self.work(name, depth, tries, may_revoke=True))})"]

    def loop(self, depth: int) -> list[str]:
        named, tries = self.named("items")
        function = f"execution.{'a' * self.is_async}items"
        return [self.durable("loop", named, function, self.work("items", depth, tries, may_revoke=True))]

    def sleep(self, depth: int) -> list[str]:
        if self.finally_depth:
            return self.step(depth)
        return [f"run.waited({self.durable('sleep', repr('nap'), str(self.chance.randint(0, 2) * UNIT_S))})"]

    def wait(self, depth: int) -> list[str]:
        if self.finally_depth:
            return self.step(depth)

        self.program.needs_worker = True
        timeout = f"timeout={self.chance.randint(0, 3) * UNIT_S}"
        kinds = ", ".join(f"{name!r}: Approval" for name in EVENTS)
        choices = [
            self.durable("wait_for", repr(self.chance.choice(EVENTS)), "Approval", timeout),
            self.durable("wait_for_any", f"{{{kinds}}}", timeout),
        ]
        if not self.is_in_child:
            choices.append(self.durable("wait_for", repr(LAST_EVENT), "Approval"))
        return [f"run.waited({self.chance.choice(choices)})"]

    def call(self, depth: int) -> list[str]:
        named, _ = self.named("call")
        shape = self.chance.choice(["task", "task", "group", "group", "task" if self.is_in_child else "child"])
        options = []
        if self.chance.random() < 0.25:
            self.program.needs_worker = True
            options.append(f"timeout={_CALL_TIMEOUT_S}")
        if shape == "child":
            name = f"child_{next(self.sites)}"
            self.is_in_child = True
            self.task(name, depth=1)
            self.is_in_child = False
            signature = f"{name}.s()"
        elif shape == "group":
            signature = f"group({self.member(depth)}, {self.member(depth)})"
            options += self.chance.choice([[], ["propagate=False"]])
        else:
            signature = self.member(depth)
        return [f"run.waited({self.durable('call', named, signature, *options)})"]

    def member(self, depth: int) -> str:
        countdown = self.chance.choice(["", "", f".set(countdown={2 * UNIT_S})"])
        return f"plain.si({self.work('call', depth, may_revoke=True)}){countdown}"

    def concurrent(self, _depth: int) -> list[str]:
        """Steps that start in the order of their names, and end in the order in which they are listed."""
        names = self.chance.sample(["x", "y", "z"], self.chance.randint(2, 3))
        works = ", ".join(
            f"{name}=run.work({next(self.sites)}, durable.key({name!r}), is_declined={self.chance.random() < 0.15}, "
            f"is_cut_off={self.chance.random() < 0.2})"
            for name in names
        )
        if not self.is_async:
            return [f"run.on_threads({works})"]
        return [f"await run.{self.chance.choice(['gather', 'as_completed', 'race', 'race_and_cancel'])}({works})"]
