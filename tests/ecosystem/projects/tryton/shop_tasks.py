from trytond.pool import Pool
from trytond.transaction import Transaction

from celeriac import Celeriac
from celeriac.contrib.tryton import init_app

app = Celeriac("shop")
init_app(app, database="shop")
starts = []


@app.task
def describe(name):
    transaction = Transaction()
    return {
        "orders": Pool().get("shop.order").search_count([("name", "=", name)]),
        "user": transaction.user,
        "language": transaction.context.get("language"),
        "due": transaction.context.get("due"),
    }


@app.task(bind=True, default_retry_delay=0)
def flaky(self):
    if not self.request.retries:
        raise self.retry()


@app.task
def on_error(request, exc, traceback):
    describe.apply_async_on_commit(["none"], task_id="after-error")


@app.task(bind=True)
def write(self, name):
    from trytond import backend

    model = Pool().get("shop.order")
    starts.append(name)
    orders = model.create([{"name": "draft" if name == "queue" else name}])
    describe.apply_async_on_commit([name], task_id=f"after-{name}")
    if name == "raise":
        raise ValueError(name)
    if name == "replace":
        return self.replace(describe.s(name))
    if name == "conflict" and starts.count(name) == 1:
        raise backend.DatabaseOperationalError
    if name == "lock":
        Transaction().lock_table(model._table)
    if name == "queue":
        model.__queue__.rename(orders, name)
    return starts.count(name)
