"""The tasks of `bench/batches.py`. Both insert one row per call into the PostgreSQL database in BENCH_ROWS."""

import os
from functools import cache

import psycopg

from celeriac import Celeriac

app = Celeriac("bench", broker=os.environ["BENCH_STORE"])
app.conf.task_ignore_result = not os.environ.get("BENCH_RESULTS")


@cache
def database():
    return psycopg.connect(os.environ["BENCH_ROWS"], autocommit=True)


@app.task
def single(number):
    database().execute("INSERT INTO bench_rows (number) VALUES (%s)", [number])


@app.batch_task(size=500, wait=0.2)
def batched(numbers):
    database().execute("INSERT INTO bench_rows (number) SELECT unnest(%s::int[])", [numbers])
