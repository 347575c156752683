from celery import Celery

app = Celery("shop")


@app.task
def add(x, y):
    return x + y
