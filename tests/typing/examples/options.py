"""Options as type checkers see them. A call takes only known names; a task also takes the user's own."""

from __future__ import annotations

from datetime import datetime, timedelta, timezone
from typing import Any

from typing_extensions import assert_type

from celeriac import AsyncResult, Celeriac, Task, chord, group, shared_task

app = Celeriac("typing")
NOW = datetime.now(timezone.utc)


@app.task
def add(x: int, y: int = 0) -> int:
    return x + y


# right

add.apply_async((1, 2), countdown=1.5, queue="other", priority="high", headers={"a": 1})
add.apply_async([1], {"y": 2}, task_id="id", eta=NOW, expires=timedelta(hours=1))
add.apply_async((1,), expires=NOW, priority=9, ignore_result=True, time_limit=5, soft_time_limit=4.5)
add.apply_async((1,), retry=False, retry_policy={"max_retries": 1}, serializer="json", compression="gzip")
add.apply_async((1,), link=add.s(1), link_error=[add.s(2)], shadow="name")
properties: dict[str, Any] = {"my_property": "passes through"}
add.apply_async((1,), **properties)
add.apply_async()
assert_type(add.apply_async((1,)), AsyncResult[int])
add.s(1).set(queue="other", task_id="id").apply_async(countdown=1)
add.apply_async_on_commit((1,), countdown=1)
app.send_task("add", (1,), task_id="id", link=add.s(2), MessageGroupId="a")
app.task(max_retries=None, autoretry_for=(OSError,), unique_for=timedelta(1), fair_by="x", team="billing")
shared_task(bind=True, rate_limit="10/m", priority="low", team="billing")
app.batch_task(size=10, wait=1, queue="other", team="billing")

# wrong

add.apply_async(1)  # E: [arg-type]
add.apply_async({"x": 1})  # E: [arg-type]
add.apply_async((1,), [2])  # E: [arg-type]
add.apply_async((1,), {5: 2})  # E: [dict-item]
add.apply_async((1,), countdown="5")  # E: [arg-type]
add.apply_async((1,), countdown=timedelta(1))  # E: [arg-type]
add.apply_async((1,), eta=5)  # E: [arg-type]
add.apply_async((1,), eta="2030-01-01")  # E: [arg-type]
add.apply_async((1,), expires="tomorrow")  # E: [arg-type]
add.apply_async((1,), priority="urgent")  # E: [arg-type]
add.apply_async((1,), priority=1.5)  # E: [arg-type]
add.apply_async((1,), queue=5)  # E: [arg-type]
add.apply_async((1,), queue=["a", "b"])  # E: [arg-type]
add.apply_async((1,), serializer=True)  # E: [arg-type]
add.apply_async((1,), compression=9)  # E: [arg-type]
add.apply_async((1,), headers=[("a", 1)])  # E: [arg-type]
add.apply_async((1,), ignore_result="no")  # E: [arg-type]
add.apply_async((1,), time_limit="1m")  # E: [arg-type]
add.apply_async((1,), soft_time_limit=timedelta(1))  # E: [arg-type]
add.apply_async((1,), retry=3.5)  # E: [arg-type]
add.apply_async((1,), retry_policy=3)  # E: [arg-type]
add.apply_async((1,), task_id=5)  # E: [arg-type]
add.apply_async((1,), shadow=5)  # E: [arg-type]
add.apply_async((1,), add_to_parent="no")  # E: [arg-type]

add.apply_async((1,), countdwon=3)  # E: [call-arg]
add.apply_async((1,), timeout=3)  # E: [call-arg]
add.apply_async_on_commit((1,), countdwon=3)  # E: [call-arg]
add.s(1).set(queu="other")  # E: [call-arg]
add.s(1).set(countdown="5")  # E: [arg-type]
add.s(1).apply_async(max_retries=3)  # E: [call-arg]
group(add.s(1)).apply_async(countdwon=3)  # E: [call-arg]
chord([add.s(1)], add.s()).apply_async(countdwon=3)  # E: [call-arg]
app.send_task("add", countdwon=3)  # E: [call-arg]
app.send_task("add", eta=5)  # E: [arg-type]

app.task(max_retries="3")  # E: [call-overload]
app.task(bind=True, time_limit="1m")  # E: [call-overload]
app.task(rate_scope="cluster")  # E: [call-overload]
app.task(autoretry_for="OSError")  # E: [arg-type]
shared_task(acks_late="yes")  # E: [call-overload]
app.batch_task(size=10, wait=1, max_retries="3")  # E: [arg-type]


async def wrong_names(task: Task[Any, Any]) -> None:
    await add.aapply_async((1,), countdwon=3)  # E: [call-arg]
    await app.asend_task("add", countdwon=3)  # E: [call-arg]
    task.retry(countdwon=3)  # E: [call-arg]
