from celery import chord
from django.db import transaction
from shop import add, describe, total

with transaction.atomic():
    dropped = add.delay(0, 0)
    transaction.set_rollback(True)
with transaction.atomic():
    results = [
        describe.delay(),
        (add.s(1, 2) | add.s(3) | add.s(4)).delay(),
        chord([add.s(1, 1), add.s(2, 2)], total.s()).delay(),
    ]
print([result.get(timeout=90) for result in results], dropped.state)
