import django
import mysite

django.setup()
from django_celery_results.models import TaskResult
from shop.tasks import push, swap_tenant

for options in ({}, {"kwargsrepr": "hidden"}):
    result = push.apply_async(("s3cret",), {"device_token": "phone-17"}, **options)
    result.get(timeout=40)
    print(*TaskResult.objects.values_list("task_args", "task_kwargs").get(task_id=result.id))

# At least one process of the worker gets a second task.
print({swap_tenant.delay("acme").get(timeout=40) for _ in range(5)} - {None})
