from celery import chord
from lab import describe, keep, pick

result = describe.delay()
print(type(result).__name__, result.get(timeout=40))
ignored = keep.apply_async([1], ignore_result=True)
print(type(ignored).__name__, ignored.ignored, type(keep.s(1).delay()).__name__)
print(chord([pick.s([7], 0), pick.s({}, "gone")], keep.s())().get(timeout=40, propagate=False))
error = chord([pick.s([7], 0), pick.s([], 0)], keep.s())().get(timeout=40, propagate=False)
print(type(error).__name__, "IndexError" in str(error))
