"""Runs beat until it has sent a periodic task three times, and prints the moments whose periodic task it has sent."""

import os

from celery import signals
from jobs import MOMENTS, app

sent = []


@signals.before_task_publish.connect
def record(body, **_):
    sent.append(body[0][0])
    if sent.count(MOMENTS[0]) == 3:
        os.write(1, " ".join(moment for moment in MOMENTS if moment in sent).encode())
        os._exit(0)


app.Beat(quiet=True).run()
