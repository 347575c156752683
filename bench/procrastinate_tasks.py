"""The same task on Procrastinate, which stores no results. With a number it fills the queue, otherwise it works."""

from __future__ import annotations

import logging
import os
import sys

import procrastinate

from bench.stamp import here

logging.disable(logging.WARNING)
app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=os.environ["BENCH_STORE"]))
stamp = here()


@app.task(name="stored")
async def stored() -> None:
    """Do nothing."""
    stamp.mark()


if __name__ == "__main__" and sys.argv[1:]:
    with app.open():
        app.schema_manager.apply_schema()
        stored.batch_defer(*[{}] * int(sys.argv[1]))
elif __name__ == "__main__":
    app.run_worker(concurrency=8)
