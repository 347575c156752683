from celery import chord
from portal import add, app, describe, early, flaky, traced

print(early.delay().get(timeout=40))
print(describe.delay().get(timeout=40))
print(add.apply_async((1, 2), queue="extra", priority=10).get(timeout=40))
print(chord([add.s(1, 1), add.s(2, 2)], add.s([7]))().get(timeout=40))
print(repr(flaky.delay().get(timeout=40, propagate=False)), traced.delay().get(timeout=40))
print(*app.control.broadcast("portal_state", reply=True, limit=1, timeout=40)[0].values())
