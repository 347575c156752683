import django
from mysite import celery_app as app

django.setup()
from celery import chord, group
from django_celery_results.models import TaskResult
from shop.tasks import ApiError, add, decline, fail, invert, report_progress, total

print(type(app.backend).__name__)
result = add.apply_async((1, 2), argsrepr="hidden")
print(result.get(timeout=40), repr(fail.delay().get(timeout=40, propagate=False)))
error = decline.delay().get(timeout=40, propagate=False)
print(error, isinstance(error, ApiError), hasattr(error, "status"))
print(chord([add.s(1, 1), add.s(2, 2)], total.s())().get(timeout=40))
saved = group(add.s(1, 1), add.s(2, 2))().save()
print(app.GroupResult.restore(saved.id).get(timeout=40))
print(list(TaskResult.objects.filter(task_id=result.id).values_list("task_name", "task_args")))
print(app.backend.get_task_meta(result.id).get("origin"))
result.forget()
print(app.AsyncResult(result.id).state)
print(*report_progress.delay().get(timeout=40))

outcomes = []
for task_id, arguments in [("reused", [1]), ("reused", [2]), ("reused", [0]), ("killed", [0, True])]:
    marker = add.s().freeze()
    invert.apply_async([marker.id, *arguments], task_id=task_id)
    marker.get(timeout=40)
    outcomes.append(app.backend.get_task_meta(task_id, cache=False)["result"])
print(*outcomes, sep=", ")
