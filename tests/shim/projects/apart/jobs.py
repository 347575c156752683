"""Tasks with result backends of their own, declared in each way."""

import os
import time
from pathlib import Path

from celery import Celery, Task
from celery.backends.base import KeyValueStoreBackend
from celery.backends.database import DatabaseBackend
from celery.backends.redis import RedisBackend

SERVER = os.environ["SERVER"]
app = Celery("jobs", backend=os.environ["RESULTS"] or None)


class Files(KeyValueStoreBackend):
    """It is unavailable for one write for each file named ``outage*``."""

    def get(self, key):
        file = Path(key.decode())
        return file.read_text() if file.exists() else None

    def set(self, key, value):
        for outage in Path().glob("outage*"):
            outage.unlink()
            raise ConnectionError("unavailable")
        Path("new").write_text(value)
        Path("new").replace(key.decode())

    def delete(self, key):
        Path(key.decode()).unlink(missing_ok=True)


files = Files(app=app)


class OnRedis(Task):
    backend = RedisBackend(app=app, url=f"{SERVER}/3")


class InDatabase(Task):
    _backend = DatabaseBackend(app=app, url="sqlite:///apart.db")


class InFiles(Task):
    backend = property(lambda _: files)


def work(self, ending):
    if ending == "fail":
        raise KeyError(ending)
    if ending == "sleep":
        time.sleep(60)
    if ending == "retry" and not self.request.retries:
        raise self.retry(countdown=0)
    if ending == "progress":
        before = self.backend.get_state(self.request.id)
        self.update_state(state="HALF")
        return [before, self.backend.get_state(self.request.id)]
    if ending == "outage":
        for number in range(3):
            Path(f"outage{number}").touch()
    return ending


def declare(name, **options):
    return app.task(name=name, bind=True, track_started=True, shared=False, **options)(work)


plain = declare("plain")
assigned = declare("assigned")
assigned.backend = files
APART = [
    assigned,
    declare("attribute", base=OnRedis),
    declare("private attribute", base=InDatabase),
    declare("property", base=InFiles),
    declare("option", backend=Celery(backend=f"{SERVER}/4", set_as_current=False).backend),
]
