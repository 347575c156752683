"""Prints the uses of a shared signature that affect its other uses. The argument names the package to import."""

import copy
import importlib
import json
import sys
from itertools import product

from celeriac.testing import Sandbox

library = importlib.import_module(sys.argv[1])
chain, chord, group = library.chain, library.chord, library.group
is_compatible = sys.argv[1] == "celery"
app = (library.Celery if is_compatible else library.Celeriac)("shared", broker="memory://", backend="memory://")
ids = []


@app.task(bind=True)
def job(self, *args):
    ids.append(self.request.id)
    return args


def pair():
    return group(job.s(), job.s())


def text(signature):
    return json.dumps(signature, default=list)


SHAPES = {
    "task": job.s,
    "task with a callback": lambda: job.s().on_error(job.s()),
    "chain": lambda: job.s() | job.s(),
    "group": pair,
    "chord": lambda: chord([job.s(), job.s()], job.s()),
    "chord with header options": lambda: pair().set(priority=1) | job.s(),
    "chain that ends in a group": lambda: job.s() | pair(),
    "nested": lambda: group(job.s() | job.s(), pair() | job.s(), pair()),
}
# Each gets a list that holds the shared signature, and is shared too.
PLACES = {
    "last step": lambda shared: job.s() | shared[0],
    "first step": lambda shared: shared[0] | job.s(),
    "middle step": lambda shared: chain(job.s(), shared[0], job.s()),
    "body": lambda shared: chord([job.s()], shared[0]),
    "header": lambda shared: chord(shared, job.s()),
    "only member": lambda shared: group(shared[0]),
    "list of members": group,
    "list of steps": lambda shared: chain(shared, app=app),
    "list of callbacks": lambda shared: job.s().set(link=shared),
    "clone": lambda shared: shared[0].clone(),
    "copy": lambda shared: copy.copy(shared[0]),
    "dictionary": lambda shared: library.signature(dict(shared[0])),
}
CHANGES = {
    "link": lambda workflow: workflow.link(job.s("ann")),
    "link_error": lambda workflow: workflow.link_error(job.s("ann")),
    "stamp": lambda workflow: workflow.stamp(customer="ann"),
}

problems = []
with Sandbox(app) as sandbox:
    for (shape, make), (place, build) in product(SHAPES.items(), PLACES.items()):
        shared = [make()]
        original = text(shared)
        for action, change in CHANGES.items():
            change(build(shared))
            if text(shared) != original:
                problems.append(f"{shape}, {place}: {action} changes the original")

        ids.clear()
        workflows = {"ann": build(shared), "bob": build(shared)}
        results = {name: workflow.freeze() for name, workflow in workflows.items()}
        for name, workflow in workflows.items():
            workflow.delay(name)
            sandbox.drain()
        if text(shared) != original or len(set(ids)) != len(ids):
            problems.append(f"{shape}, {place}: ids are shared")
        values = {name: text(result.get(timeout=1)) for name, result in results.items()}
        if "ann" not in values["ann"] or values["bob"] != values["ann"].replace("ann", "bob"):
            problems.append(f"{shape}, {place}: the results are {values}")
print(json.dumps(problems))
