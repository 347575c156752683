"""The task of `bench.history`."""

from __future__ import annotations

import os

from bench.stamp import here
from celeriac import Celeriac

app = Celeriac("bench", broker=os.environ["BENCH_STORE"])
stamp = here()


@app.task
def stored() -> None:
    """Do nothing, and keep the result."""
    stamp.mark()
