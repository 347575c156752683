import app  # noqa: F401
from celery import registry
from celery.execute import send_task
from celery.result import AsyncResult, TaskSetResult
from celery.task.sets import TaskSet
from mail.tasks import count, send

print(AsyncResult(send.delay("ann@example.org").id).get(timeout=40))
print(send_task("mail.count", [["a", "b"]]).get(timeout=40))
print(count.name in registry.tasks)

job = TaskSet(tasks=[count.subtask((["a"],)), count.subtask(([],))])
result = job.apply_async()
result.save()
again = TaskSetResult.restore(result.taskset_id)
print(again.join(timeout=40) == [list(pair) for pair in job.apply().join()], again.completed_count(), "of", again.total)
