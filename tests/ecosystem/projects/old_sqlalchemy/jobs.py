"""An application that keeps its messages and results in SQL. As a script, it uses them and prints what it reads."""

import os

from celery import Celery, chord, group
from celery.backends.database import Task, session_cleanup

app = Celery("jobs", broker="sqla+" + os.environ["DATABASE"], backend="db+" + os.environ["DATABASE"])


@app.task
def total(numbers):
    return sum(numbers)


if __name__ == "__main__":
    members = group(total.s([1]), total.s(["text"])).delay().save()
    one, error = app.GroupResult.restore(members.id).get(timeout=60, propagate=False)
    joined = chord([total.s([1, 2]), total.s([3])], total.s()).delay()
    value = joined.get(timeout=60)
    with session_cleanup(session := app.backend.ResultSession()):
        status = session.query(Task).filter(Task.task_id == joined.id).one().status
    joined.forget()
    print(one, type(error).__name__, value, status, app.AsyncResult(joined.id).state)
