"""Tasks that get secrets, in an app that names none."""

from celeriac import Celeriac

app = Celeriac("login_jobs", worker_send_task_events=True)


@app.task
def sign_up(name, password, page_token=None):
    raise ConnectionError(len(password))


@app.task(bind=True, max_retries=0)
def later(self, then, ending):
    if ending == "retry":
        raise self.retry()
    if ending == "error":
        raise ConnectionError


@app.task
def request(options):
    raise ConnectionError(len(options["headers"]["Authorization"]))
