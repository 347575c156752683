#!/bin/sh
# In Celery 5.7.0, chain(chord, step) and chord | step are not the same workflow when they are sent with keyword arguments.
# The members of the chord get the keywords from the second form. The first form drops them, without an error or a warning.
# Seen: operator [{'size': 9}, {'size': 9}] chain [{}, {}]
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/python" -m pip install -q --no-compile celery==5.7.0
"$folder/venv/bin/python" - <<'PROGRAM'
from celery import Celery, chain, chord
from celery.signals import before_task_publish

app = Celery(broker="memory://", backend="cache+memory://")
sent = []


@app.task(name="work")
def work(*args, **kwargs):
    pass


@before_task_publish.connect
def note(sender, body, **_):
    if sender == "work":
        sent.append(body[1])


def keywords_of_members(workflow):
    sent.clear()
    workflow.delay(size=9)
    return list(sent)


def pair():
    return chord([work.s(1), work.s(2)], work.s())


seen = keywords_of_members(pair() | work.s()), keywords_of_members(chain(pair(), work.s()))
print("operator", seen[0], "chain", seen[1])
assert seen == ([{"size": 9}, {"size": 9}], [{}, {}])
PROGRAM
