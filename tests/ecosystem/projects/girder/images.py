"""Tasks as a plugin of Girder Worker defines them, with an argument and a result that are transformed."""

import time
from pathlib import Path

from girder_worker.app import app
from girder_worker.utils.transform import ResultTransform, Transform


class Download(Transform):
    def __init__(self, name):
        self.name = name

    def transform(self):
        return f"contents of {self.name}"


class Upload(ResultTransform):
    def transform(self, data):
        return f"uploaded {data}"


@app.task
def shout(text):
    return text.upper()


@app.task(bind=True)
def wait_until_canceled(self):
    Path("started").touch()
    while not self.canceled:
        time.sleep(0.1)
    Path("canceled").touch()
