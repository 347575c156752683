"""The app, the task and the result store as type checkers see them from other objects."""

from __future__ import annotations

from datetime import date
from typing import Any
from uuid import uuid4

from typing_extensions import assert_type

from celeriac import AsyncResult, Celeriac, GroupResult, ResultSet, Task, current_app, current_task, group
from celeriac.beat import Scheduler, Service
from celeriac.result.backend import ResultStore
from celeriac.schedules import crontab
from celeriac.worker.request import Request

app = Celeriac("typing")


@app.task
def add(x: int, y: int = 0) -> int:
    return x + y


result = add.delay(1)
signature = add.s(1)
group_result = group(signature, signature).delay()

# right

assert_type(result.app, Celeriac)
assert_type(signature.app, Celeriac)
assert_type((signature | signature).app, Celeriac)
assert_type(add.app, Celeriac)
assert_type(group_result.app, Celeriac)
assert_type(ResultSet([result]).app, Celeriac)
assert_type(current_app, Celeriac)
assert_type(current_task.app, Celeriac)
assert_type(crontab().app, Celeriac)
assert_type(Scheduler(app).app, Celeriac)
assert_type(Service(app).app, Celeriac)
assert_type(app.Worker().app, Celeriac)
assert_type(app.control.inspect().app, Celeriac)
assert_type(app.backend, ResultStore)
assert_type(app.backend.app, Celeriac)
assert_type(add.backend, ResultStore)
assert_type(result.backend, ResultStore)
assert_type(group_result.backend, ResultStore)
assert_type(signature.type, Task[Any, Any])
assert_type(result.app.backend.get_state(result.id), str)
AsyncResult("id", backend=app.backend)
GroupResult.restore("id", backend=result.backend, app=signature.app)
assert_type(add.AsyncResult(uuid4()), AsyncResult[int])
app.AsyncResult(uuid4())
AsyncResult(uuid4())


@app.task(bind=True)
def reads_its_request(self: Task[Any, Any]) -> str:
    assert_type(self.request.due_at.date(), date)
    if self.request.id is None:
        raise self.retry(args=[*self.request.args, 1], kwargs=self.request.kwargs | {"failures": 1})
    return self.request.id


def received(request: Request) -> None:
    assert_type(request.app, Celeriac)
    assert_type(request.task, Task[Any, Any])


# wrong

result.app.sent_task("add")  # E: [attr-defined]
signature.app.send_task(5)  # E: [arg-type]
group_result.backend.get_stat("id")  # E: [attr-defined]
AsyncResult("id", backend="redis://")  # E: [arg-type]
Scheduler("app")  # E: [arg-type]
add.delay(add.request.id)  # E: [arg-type]
