import django

django.setup()
from django_celery_outbox import OutboxCelery  # noqa: E402 - it imports models

app = OutboxCelery("shop")


@app.task
def add(x, y):
    return x + y


@app.task
def total(numbers):
    return sum(numbers)


@app.task(bind=True, queue="mail", time_limit=70)
def describe(self):
    if not self.request.retries:
        raise self.retry(countdown=1)
    return [self.request.delivery_info["routing_key"], self.request.timelimit[0], self.request.retries]
