"""Send each shape of workflow in each way, and print the queues and the arguments of its first messages."""

import base64
import json
import os
import warnings

import redis
from celery import Celery, chain, chord, group

QUEUES = ("celery", "bulk")
app = Celery()
store = redis.Redis.from_url(os.environ["CELERY_BROKER_URL"])


@app.task(name="work")
def work(*args, **kwargs):
    pass


def pair():
    return group(work.s(1), work.s(2))


SHAPES = {
    "task": lambda: work.s(1),
    "group": pair,
    "chord": lambda: chord(pair(), work.s(3)),
    "task | task": lambda: work.s(1) | work.s(2),
    "task | group": lambda: work.s(0) | pair(),
    "group | task": lambda: pair() | work.s(3),
    "group | task | task": lambda: pair() | work.s(3) | work.s(4),
    "chord | task": lambda: chord(pair(), work.s(3)) | work.s(4),
    "chain(task)": lambda: chain(work.s(1)),
    "chain(task, task)": lambda: chain(work.s(1), work.s(2)),
    "chain(task, group)": lambda: chain(work.s(0), pair()),
    "chain(group)": lambda: chain(pair()),
    "chain(group, task)": lambda: chain(pair(), work.s(3)),
    "chain([group, task])": lambda: chain([pair(), work.s(3)]),
    "chain(group, task, task)": lambda: chain(pair(), work.s(3), work.s(4)),
    "chain(group, group)": lambda: chain(pair(), pair()),
    "chain(group, chain)": lambda: chain(pair(), work.s(3) | work.s(4)),
    "chain(group, task) | task": lambda: chain(pair(), work.s(3)) | work.s(4),
    "chain(chord)": lambda: chain(chord(pair(), work.s(3))),
    "chain(chord, task)": lambda: chain(chord(pair(), work.s(3)), work.s(4)),
    "chain(chain, task)": lambda: chain(work.s(1) | work.s(2), work.s(3)),
    "chain(chunks, task)": lambda: chain(work.chunks([(1,), (2,)], 1).group(), work.s(3)),
    "chain(immutable group, task)": lambda: chain(group(work.si(1), work.si(2)), work.s(3)),
}
WAYS = {
    "called": lambda workflow: workflow(),
    "called with a keyword": lambda workflow: workflow(queue="bulk"),
    "delay with a keyword": lambda workflow: workflow.delay(queue="bulk"),
    "delay with a value": lambda workflow: workflow.delay(9),
    "apply_async with a queue": lambda workflow: workflow.apply_async(queue="bulk"),
    "apply_async with keywords": lambda workflow: workflow.apply_async(kwargs={"size": 9}),
    "set": lambda workflow: workflow.set(queue="bulk").delay(),
}


def describe(queue, data):
    message = json.loads(data)
    args, kwargs, _ = json.loads(base64.b64decode(message["body"]))
    name = message["headers"]["task"]
    if name != "work":  # the items of chunks
        kwargs = sorted(kwargs)
    return f"{queue} {name} {args} {kwargs}"


warnings.simplefilter("ignore")
table = {}
for shape, make in SHAPES.items():
    for way, send in WAYS.items():
        send(make())
        sent = [describe(queue, data) for queue in QUEUES for data in store.lrange(queue, 0, -1)]
        table[f"{shape}, {way}"] = sorted(sent)
        store.flushdb()
print(json.dumps(table))
