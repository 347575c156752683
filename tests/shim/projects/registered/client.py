from pathlib import Path

from archive import app, deliver, tasks, tracked
from celery.backends.base import BaseBackend


class Remembering(BaseBackend):
    """Like celery-amqp-backend 1.2.0, it reads without the parameter `cache`, and writes into `_cache`."""

    def get_task_meta(self, task_id):
        meta = {"task_id": task_id, "status": "SUCCESS", "result": 5, "traceback": None}
        self._cache[task_id] = meta
        return meta


print([task.apply_async(task_id=way).get(40) for way, task in tasks.items()])
print(deliver.delay().get(40))
print(Path("health").read_text())

app.backend.store_result("job", None, "QUEUED")
print(tracked.apply_async(task_id="job").get(40))

result = app.AsyncResult("other", backend=Remembering(app))
print(result.get(40), result.state)
