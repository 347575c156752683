from celeriac import Celeriac

app = Celeriac("tasks")


@app.task
def add(x, y):
    return x + y


@app.task(bind=True)
def describe(self, *args, **kwargs):
    return {"args": args, "kwargs": kwargs, "eta": self.request.eta}


@app.task(bind=True)
def limits(self, **kwargs):
    hard_s, soft_s = self.request.timelimit
    return {
        "hard_s": hard_s,
        "soft_s": soft_s,
        "has_eta": bool(self.request.eta),
        "expires": bool(self.request.expires),
    }
