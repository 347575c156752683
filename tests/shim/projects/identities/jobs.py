"""Tasks that replace themselves, with and without the help of `replace`."""

from pathlib import Path

from celery import Celery, Task, chain, chord, group, signature
from celery.exceptions import Ignore

app = Celery("jobs")
app.conf.accept_content = ["json", "pickle"]


@app.task
def step(value, name):
    with Path("steps").open("a") as out:
        print(name, file=out)
    return [value, name]


@app.task(bind=True)
def own_id(self):
    return self.request.id


@app.task(bind=True)
def renaming(self, task_id):
    if not self.request.retries:
        self.retry(countdown=0, task_id=task_id)
    return self.request.id


@app.task(bind=True, serializer="pickle")
def later_tasks(self):
    return [later.task for later in self.request.chain]


REPLACEMENTS = {
    "task": lambda: step.s(0, "a"),
    "chain": lambda: chain(step.s(0, "a"), step.s("b")),
    "group": lambda: group(step.s(0, "a"), step.s(0, "b")),
    "chord": lambda: chord([step.s(0, "a"), step.s(0, "b")], step.s("c")),
}


class Delegating(Task):
    def on_replace(self, sig):
        return super().on_replace(sig)


class Sending(Task):
    def on_replace(self, sig):
        sig.delay()
        raise Ignore


@app.task(bind=True, base=Delegating)
def delegating(self, shape):
    return self.replace(REPLACEMENTS[shape]())


@app.task(bind=True, base=Sending)
def sending(self, shape):
    return self.replace(REPLACEMENTS[shape]())


@app.task(bind=True)
def by_hand(self, shape):
    request = self.request
    new = REPLACEMENTS[shape]()
    new.freeze(request.id)
    new.set(chord=request.chord, group_id=request.group, group_index=request.group_index)
    for later in reversed(request.chain or ()):
        new |= signature(later, app=app)
    return self.on_replace(new)


@app.task(bind=True)
def marking(self, succeeds):
    if succeeds:
        self.backend.mark_as_done(self.request.id, "marked", request=self.request)
    else:
        self.backend.mark_as_failure(self.request.id, KeyError("marked"), request=self.request)
    raise Ignore


@app.task
def ignoring():
    raise Ignore
