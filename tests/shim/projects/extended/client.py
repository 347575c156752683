"""Prints what the worker's components have seen."""

import time
from pathlib import Path

import kombu
from depot import app, parcels, site, sort


def ask(command, **arguments):
    replies = app.control.broadcast(command, arguments, reply=True, limit=1, timeout=5)
    return next(iter(replies[0].values())) if replies else None


def wait_until(condition):
    while not condition():
        time.sleep(0.05)


print(site.apply_async(headers={"trace": "t1"}).get())
sort.delay("never").get(propagate=False)
wait_until(lambda: len(ask("history") or ()) == 4)
message = {"exchange": parcels.exchange, "routing_key": "parcel", "declare": [parcels], "headers": {"from": "Bern"}}
with app.producer_or_acquire() as producer:
    producer.publish({"kg": 1}, retry=True, **message)
# Another service, which knows only kombu.
url = app.conf.broker_url
with kombu.Connection(url) if url.startswith("redis") else app.producer_or_acquire() as other:
    (other.Producer() if url.startswith("redis") else other).publish({"kg": 2}, **message)
wait_until(lambda: len(ask("history") or ()) == 6)
wait_until(Path("alive").exists)
print(*ask("history"), sep="\n")
print(ask("double", n=4))
