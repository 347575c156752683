from celeriac import Celeriac

app = Celeriac("tasks")


@app.task
def add(x, y):
    return x + y


@app.task(bind=True)
def describe(self, *args, **kwargs):
    return {"args": args, "kwargs": kwargs, "eta": self.request.eta}
