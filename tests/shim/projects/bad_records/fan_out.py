"""Prints the error of a chord, of which one member is the given task with the given id."""

import sys

from celery import chord
from jobs import app, work

name, task_id = sys.argv[1:]
header = [work.si().set(task_id=f"good-beside-{task_id}"), app.tasks[name].si().set(task_id=task_id)]
print(repr(chord(header)(work.si().set(task_id=f"good-after-{task_id}")).get(timeout=60, propagate=False)))
