"""Prints which changes of a signature reach a workflow that was built before them."""

import json
import warnings
from itertools import product

from celery import Celery, chain, chord, group

warnings.filterwarnings("ignore", "task_allow_error_cb_on_chord_header")
app = Celery("table")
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
    "error callback of a chain": lambda part: (job.s() | job.s()).on_error(part),
}
WORKFLOWS_OF_A_TASK = {
    "frozen group": lambda part: frozen(group(part, job.s())),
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
    signature = make()
    built = build(signature)
    change(signature)
    table[f"{place}, {kind}, {action}"] = MARK in json.dumps(built, default=list)
print(json.dumps(table))
