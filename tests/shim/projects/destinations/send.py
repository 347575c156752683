"""Send a call for combinations of the routing options of a route, a task and a call, and print where each arrives.

The argument is the number of combinations to try for each app, or ``all``.
"""

import itertools
import json
import os
import random
import sys
import warnings

import redis
from celery import Celery, chain, group
from kombu import Exchange, Queue

LEVELS = ("route", "task", "call")
CHUNKS = {
    "set": lambda chunks: chunks.set(queue="call").delay(),
    "set, as a group": lambda chunks: chunks.set(queue="call").group().delay(),
    "set, in a chain": lambda chunks: chain(chunks.set(queue="call")).delay(),
    "set, in a group": lambda chunks: group([chunks.set(queue="call")]).delay(),
    "set on its group": lambda chunks: chunks.group().set(queue="call").delay(),
    "set, cloned": lambda chunks: chunks.set(queue="call").clone().delay(),
    "call": lambda chunks: chunks.apply_async(queue="call"),
}
store = redis.Redis.from_url(os.environ["CELERY_BROKER_URL"])


class Overriding(Celery):
    def send_task(self, *args, **options):
        return super().send_task(*args, **options)


def choices(level):
    """Return each combination of the options. Only in a call does None differ from an option that is left out."""
    values = {"queue": level, "exchange": f"{level}_exchange", "routing_key": f"{level}_key"}
    forms = [[{}, {name: value}, {name: None}][: 3 if level == "call" else 2] for name, value in values.items()]
    return [queue | exchange | key for queue, exchange, key in itertools.product(*forms)]


def make_queues(kind):
    """Return a queue for each name, and one for each pair of an exchange and a key."""
    queues = [Queue(name, Exchange("main", kind), name) for name in ("celery", *LEVELS)]
    for exchange, level in itertools.product(("main", *(f"{level}_exchange" for level in LEVELS)), LEVELS):
        queues.append(Queue(f"{exchange}+{level}_key", Exchange(exchange, kind), f"{level}_key"))
    return queues


def send_all(kind, form):
    app = (Overriding if form == "override" else Celery)()
    routes = {}
    for route, own in itertools.product(choices("route"), choices("task")):
        name = f"route={','.join(route)} task={','.join(own)}"
        routes[name] = route
        app.task(name=name, shared=False, **own)(nothing)
    app.conf.task_queues = queues = make_queues(kind)
    app.conf.task_routes = [lambda name, *_, **__: dict(routes.get(name, {}))] if form == "function" else routes
    app.finalize()
    with app.connection_for_write() as connection:
        for queue in queues:
            queue(connection.default_channel).declare()

    cases = list(itertools.product(routes, choices("call"), ("apply_async", "send_task", "signature")))
    if sys.argv[1] != "all":
        cases = random.Random(kind + form).sample(cases, int(sys.argv[1]))
    arrivals = {}
    for name, options, method in cases:
        label = f"{kind} {form} {name} {method} {options}"
        arrivals[label] = []
        try:
            send(app, name, method, {"task_id": label, **options})
        except Exception as error:
            print(label, repr(error), file=sys.stderr)
    for way, send_chunks in CHUNKS.items():
        chunks = app.tasks["route= task="].chunks([()], 1)
        label = f"{kind} {form} chunks {way}"
        arrivals[label] = []
        lengths = {queue.name: store.llen(queue.name) for queue in queues}
        send_chunks(chunks)
        for name, length in lengths.items():
            if store.llen(name) > length:
                store.lpop(name)
                arrivals[label].append(name)
    for queue in queues:
        for message in store.lrange(queue.name, 0, -1):
            arrivals[json.loads(message)["headers"]["id"]].append(queue.name)
    store.flushdb()
    return arrivals


def send(app, name, method, options):
    if method == "send_task":
        app.send_task(name, **options)
    elif method == "signature":
        app.tasks[name].s().set(**options).delay()
    else:
        app.tasks[name].apply_async(**options)


def nothing():
    pass


warnings.simplefilter("ignore")
everything = {}
for setup in itertools.product(("direct", "topic"), ("table", "function", "override")):
    everything |= send_all(*setup)
print(json.dumps(everything))
