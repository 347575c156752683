"""Prints the ids that tasks run under, and how often the steps around a replacement run."""

from itertools import count, product
from pathlib import Path

from celery import chain, chord, group
from jobs import REPLACEMENTS, by_hand, delegating, ignoring, later_tasks, marking, own_id, renaming, sending, step

SHAPES = {
    "chain": lambda last: chain(own_id.si(), last),
    "chain with a group": lambda last: chain(own_id.si(), group(own_id.si(), own_id.si()), last),
    "chord": lambda last: chord([own_id.si(), own_id.si()], last),
}
WAYS = {
    "call": lambda workflow, task_id: workflow.apply_async(task_id=task_id),
    "option": lambda workflow, task_id: workflow.set(task_id=task_id).delay(),
    "freeze": lambda workflow, task_id: workflow.freeze(task_id) and workflow.delay(),
    "nested": lambda workflow, task_id: chain(own_id.si(), workflow.set(task_id=task_id)).delay(),
}
PLACES = {
    "alone": lambda task: task,
    "chain": lambda task: task | step.s("next") | step.s("last"),
    "before a chord": lambda task: task | group(step.s("x"), step.s("y")) | step.s("last"),
    "header": lambda task: chord([task, step.s(0, "other")], step.s("body")),
    "chain in a header": lambda task: chord([task | step.s("next"), step.s(0, "other")], step.s("body")),
}

numbers = count()
for shape, way, has_own in product(SHAPES, WAYS, (True, False)):
    if has_own or way != "nested":  # there Celery uses a random id
        number = next(numbers)
        last = own_id.si().set(task_id=f"own-{number}") if has_own else own_id.si()
        print(f"{shape}, {way}:", WAYS[way](SHAPES[shape](last), f"given-{number}").get(timeout=30))

CALLS = [(by_hand, "task"), (sending, "task"), *((delegating, shape) for shape in REPLACEMENTS)]
for (task, shape), place in product(CALLS, PLACES):
    Path("steps").write_text("")
    value = PLACES[place](task.si(shape)).delay().get(timeout=30)
    own_id.delay().get(timeout=30)  # a repeated step would be ahead of it
    print(f"{task.name}, {shape}, {place}:", value, *sorted(Path("steps").read_text().split()))

print(PLACES["header"](marking.si(True)).delay().get(timeout=30))
print(type(PLACES["header"](marking.si(False)).delay().get(timeout=30, propagate=False)).__name__)
print(PLACES["header"](ignoring.si()).apply().get())
print((later_tasks.s() | step.s("pickled")).delay().get(timeout=30))
print((renaming.s("renamed") | step.s("next")).delay().get(timeout=30), renaming.AsyncResult("renamed").get(timeout=30))
print(PLACES["header"](renaming.si("in a header")).delay().get(timeout=30)[-1])
