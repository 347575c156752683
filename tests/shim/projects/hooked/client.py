import time

from celery import chord
from lab import app, count_body_runs, describe, fail_once, keep, pick

result = describe.delay()
print(type(result).__name__, result.get(timeout=40))
ignored = keep.apply_async([1], ignore_result=True)
print(type(ignored).__name__, ignored.ignored, type(keep.s(1).delay()).__name__)
print(chord([pick.s([7], 0), pick.s({}, "gone")], keep.s())().get(timeout=40, propagate=False))
error = chord([pick.s([7], 0), pick.s([], 0)], keep.s())().get(timeout=40, propagate=False)
print(type(error).__name__, "IndexError" in str(error))

failing = fail_once.s().set(task_id="failing")
chord([failing, keep.s(1)], count_body_runs.s())().get(timeout=40, propagate=False)
while not app.operations.failures.retrying("failing").run().count:
    time.sleep(0.1)
while not app.AsyncResult("failing").successful():
    time.sleep(0.1)
print("runs of the body:", count_body_runs.delay().get(timeout=40))
