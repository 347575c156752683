"""Prints which changes of a signature reach a workflow that was built before them, and which are sent."""

import copy
import json
import warnings
from itertools import product

from celery import Celery, chain, chord, group, signature
from celery.signals import before_task_publish

warnings.filterwarnings("ignore", "task_allow_error_cb_on_chord_header")
app = Celery("table", broker="memory://", backend="cache+memory://")
MARK = "the change"


@app.task
def job(*args, **kwargs):
    pass


def pair():
    return group(job.s(), job.s())


def inserted(workflow, part):
    workflow.tasks.insert(0, part)
    return workflow


def with_body(workflow, body):
    workflow.body = body
    return workflow


def linked(workflow, callback):
    workflow.link(callback)
    return workflow


def frozen(workflow):
    workflow.freeze()
    return workflow


WORKFLOWS = {
    "group": lambda part: group(job.s(), part),
    "group of it alone": group,
    "group of a list": lambda part: group([part]),
    "group of a group": lambda part: group(group(part, job.s())),
    "nested group": lambda part: group(pair(), group(part, job.s())),
    "group with an error callback": lambda part: group(part, job.s()).on_error(job.s()),
    "inserted member": lambda part: inserted(group([job.s()]), part),
    "moved member": lambda part: inserted(group([part]), job.s()),
    "only step": chain,
    "first of two steps": lambda part: chain(part, job.s()),
    "first step": lambda part: chain(part, job.s(), job.s()),
    "middle step": lambda part: chain(job.s(), part, job.s()),
    "last step": lambda part: chain(job.s(), job.s(), part),
    "chain with options": lambda part: chain(part, job.s(), app=app),
    "left operand": lambda part: part | job.s(),
    "right operand": lambda part: job.s() | part,
    "first operand": lambda part: part | job.s() | job.s(),
    "middle operand": lambda part: job.s() | part | job.s(),
    "last operand": lambda part: job.s() | job.s() | part,
    "before a chain": lambda part: part | (job.s() | job.s()),
    "before a group": lambda part: part | pair(),
    "after a group": lambda part: pair() | part,
    "in a last group": lambda part: job.s() | group(part, job.s()),
    "in a middle group": lambda part: job.s() | group(part, job.s()) | job.s(),
    "in a first group": lambda part: group(part, job.s()) | job.s(),
    "header list": lambda part: chord([part, job.s()], job.s()),
    "header group": lambda part: chord(group(part, job.s()), job.s()),
    "body": lambda part: chord(pair(), part),
    "body of a generated header": lambda part: chord((job.s() for _ in range(2)), part),
    "assigned body": lambda part: with_body(chord(pair()), part),
    "extended body": lambda part: chord(pair(), part) | job.s(),
    "callback": lambda part: linked(job.s(), part),
    "callback as an option": lambda part: job.s().set(link=part),
    "callback of a member": lambda part: group(linked(job.s(), part), job.s()),
    "error callback of a chain": lambda part: (job.s() | job.s()).on_error(part),  # noqa: PLW0108 - a new chain
}
WORKFLOWS_OF_A_TASK = {
    "frozen group": lambda part: frozen(group(part, job.s())),
    "in a group of one": lambda part: job.s() | group([part]),
    "in a middle group of one": lambda part: job.s() | group([part]) | job.s(),
    "in an early group": lambda part: group(part, job.s()) | job.s() | job.s(),
    "error callback of a group": lambda part: pair().on_error(part),
}
PARTS = {"chain": lambda: job.s() | job.s(), "group": pair, "chord": lambda: chord(pair(), job.s())}
CHANGES = {
    "link": lambda part: part.link(job.s(MARK)),
    "link_error": lambda part: part.link_error(job.s(MARK)),
    "set": lambda part: part.set(queue=MARK),
}
CHANGES_OF_A_TASK = {
    "args": lambda part: part.update(args=(MARK,)),
    "kwargs": lambda part: part.kwargs.update(key=MARK),
    "options": lambda part: part.options.update(queue=MARK),
    "freeze": lambda part: part.freeze(MARK),
}

cells = [
    *product((WORKFLOWS | WORKFLOWS_OF_A_TASK).items(), [("task", job.s)], (CHANGES | CHANGES_OF_A_TASK).items()),
    *product(WORKFLOWS.items(), PARTS.items(), CHANGES.items()),
]
table = {}
for (place, build), (kind, make), (action, change) in cells:
    subject = make()
    built = build(subject)
    change(subject)
    table[f"{place}, {kind}, {action}"] = MARK in json.dumps(built, default=list)

published = []


@before_task_publish.connect
def record(sender, body, headers, routing_key, **_):
    if sender == job.name:
        published.append((body, headers, routing_key))


def is_sent(workflow):
    """Return whether the first messages of a workflow, which carry the rest of it, have the change."""
    published.clear()
    workflow.delay()
    return MARK in json.dumps(published, default=list)


def stamped(workflow):
    workflow.stamp(batch=1)
    return workflow


def members(workflow):
    return getattr(workflow.tasks, "tasks", workflow.tasks)  # the header of a frozen chord is a group


USES = {
    "new": lambda workflow: workflow,
    "linked": lambda workflow: linked(workflow, job.s("other")),
    "stamped": stamped,
    "frozen": frozen,
    "sent": lambda workflow: (workflow.delay(), workflow)[1],
    "cloned": lambda workflow: workflow.clone(),
    "combined": lambda workflow: workflow | job.s(),
    "nested": lambda workflow: group(workflow, job.s()),
}
# How a task gets into a workflow, and how a program finds it there again.
PLACES = {
    "itself": (lambda part: part, lambda workflow: workflow),
    "step": (lambda part: job.s() | job.s() | part, lambda workflow: workflow.tasks[2]),
    "member": (lambda part: group([part, job.s()]), lambda workflow: workflow.kwargs["tasks"][0]),
    "header": (lambda part: group(part, job.s()) | job.s(), lambda workflow: members(workflow)[0]),
    "body": (lambda part: chord([job.s(), job.s()], part), lambda workflow: workflow.body),
    "callback": (lambda part: linked(job.s(), part), lambda workflow: workflow.options["link"][0]),
    "error callback": (lambda part: job.s().on_error(part), lambda workflow: workflow.options["link_error"][0]),  # noqa: PLW0108
}
EDITS = {
    "set": CHANGES["set"],
    "link_error": CHANGES["link_error"],
    "args": CHANGES_OF_A_TASK["args"],
    "kwargs": CHANGES_OF_A_TASK["kwargs"],
    "stamp": lambda part: part.stamp(mark=MARK),
    "list of callbacks": lambda part: part["options"].setdefault("link", []).append(job.s(MARK)),
}
for (place, (build, find)), (state, use), (action, edit) in product(PLACES.items(), USES.items(), EDITS.items()):
    for way in ("before", "after", "after, as found"):
        part = job.s(key=0)
        built = build(part)
        if way == "before":
            edit(find(built))
        used = use(built)
        if way != "before":
            edit(part if way == "after" else find(built))
        table[f"{place}, {state}, {action}, {way}"] = is_sent(used)

WHOLE_EDITS = {
    **CHANGES,
    "stamp": EDITS["stamp"],
    "append": lambda workflow: members(workflow).append(job.s(MARK)),
    "exchange": lambda workflow: members(workflow).__setitem__(0, job.s(MARK)),
    "assign": lambda workflow: setattr(workflow, "tasks", [job.s(MARK), job.s()]),
}
for place, (state, use), (action, edit) in product(("step", "member", "body"), USES.items(), WHOLE_EDITS.items()):
    part = job.s()
    built = PLACES[place][0](part)
    used = use(built)
    edit(built)
    table[f"workflow of a {place}, {state}, {action}"] = is_sent(used)
    table[f"workflow of a {place}, {state}, {action}, reaches the original"] = MARK in json.dumps(part, default=list)

for place, build in WORKFLOWS.items():
    part = job.s()
    build(part).freeze()
    table[f"{place}, frozen with its workflow"] = part.id is not None

GIVEN_LISTS = {
    "group": group,
    "chain": chain,
    "chain with options": lambda tasks: chain(tasks, app=app),
    "chord": lambda tasks: chord(tasks, job.s()),
    "set": lambda tasks: job.s().set(link=tasks),
    "signature": lambda tasks: job.signature(link_error=tasks),
}
for name, build in GIVEN_LISTS.items():
    given = [job.s(1), job.s(2)]
    built = build(given)
    given.append(job.s(MARK))
    table[f"list given to {name}"] = is_sent(built)

COPIES = {
    "copy": copy.copy,
    "deepcopy": lambda part: signature(copy.deepcopy(part)),
    "signature": signature,
    "dictionary": lambda part: signature(dict(part)),
    "replace": lambda part: part.replace(args=(1,)),
}
for (name, make), (action, edit) in product(COPIES.items(), EDITS.items()):
    part = job.s(key=0)
    edit(make(part))
    table[f"original of {name}, {action}"] = is_sent(part)

HEADERS = {"list": lambda: [job.s()], "group": pair, "group with options": lambda: pair().set(priority=1)}
for (name, make), state in product(HEADERS.items(), ("new", "stamped", "frozen", "cloned")):
    table[f"{name} as a header, {state}, is a group"] = isinstance(USES[state](chord(make(), job.s())).tasks, group)
for name, use in {"cloned": USES["cloned"], "read": lambda workflow: signature(dict(workflow))}.items():
    table[f"header, frozen and {name}, is a group"] = isinstance(use(frozen(chord(pair(), job.s()))).tasks, group)
for name, built in {"chain": job.s() | job.s(), "group": pair()}.items():
    table[f"tasks of a {name} equal a tuple"] = built.tasks == (job.s(), job.s())
print(json.dumps(table))
