import django
from mysite import celery_app as app

django.setup()
from django.db import transaction
from shop.tasks import add, count_rows, finds_an_open_connection, write_row

print(app.timezone)
print([finds_an_open_connection.delay().get(timeout=40) for _ in range(2)], count_rows.delay().get(timeout=40))
print(write_row.delay().get(timeout=40))  # a coroutine's queries are in the transaction of its base class
with transaction.atomic():
    add.apply_async_on_commit((1, 1), task_id="dropped")
    transaction.set_rollback(True)
with transaction.atomic():
    print(add.delay_on_commit(1, 2), add.apply_async_on_commit((2, 2), task_id="kept"))
print(app.AsyncResult("kept").get(timeout=40), app.AsyncResult("dropped").state)
