"""A task that takes a document of any size."""

from pathlib import Path

from celeriac import Celeriac

app = Celeriac("large_jobs", set_as_current=False)


@app.task(ignore_result=True)
def store(document=""):
    if document:
        with Path("stored").open("a") as file:
            file.write(f"{len(document)}\n")
