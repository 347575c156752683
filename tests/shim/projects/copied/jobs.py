import copy
import json
import pickle
from pathlib import Path

from celery import Celery, signals

app = Celery("jobs")


@signals.celeryd_init.connect
def note_options(options, **_):
    names = ("purge", "loglevel", "max_tasks_per_child", "time_limit", "include", "without_gossip", "detach")
    Path("options.json").write_text(json.dumps([options["pool"].__name__, *(options[name] for name in names)]))


@signals.task_received.connect
def note_priority(request, **_):
    Path(f"{request.id}.priority").write_text(str(request.delivery_info["priority"]))


@app.task(bind=True)
def copies(self, amount):
    request = self.request
    made = [copy.copy(request), copy.deepcopy(request), pickle.loads(pickle.dumps(request))]
    return [[one.id, list(one.args), one.tenant, one.called_directly, one.get("retries")] for one in made]


@app.task(bind=True)
def shown(self, amount):
    """Stores its request as JSON, as an audit log does."""
    self.request.chain
    logged = json.loads(json.dumps(vars(self.request)))
    vars(self.request)["note"] = "kept"
    return [logged["args"], logged.get("tenant"), logged["errbacks"], self.request.note]


@app.task(bind=True)
def retried(self):
    vars(self.request)
    if not self.request.retries:
        raise self.retry(countdown=0)
    return vars(self.request)["retries"]


@app.task(bind=True)
def stops_chain(self):
    vars(self.request)["chain"] = None
    return "stopped"


@app.task
def echo(value):
    return value


@app.task(bind=True)
def priority(self):
    return self.request.delivery_info["priority"]
