"""A job whose steps run on the worker. One of them succeeds at its second attempt."""

import os
from pathlib import Path

from dagster import DynamicOut, DynamicOutput, RetryPolicy, job, op
from dagster_celery import celery_executor


@op(out=DynamicOut())
def amounts():
    for amount in (1, 2):
        yield DynamicOutput(amount, mapping_key=str(amount))


@op
def double(amount):
    return 2 * amount


@op(retry_policy=RetryPolicy(max_retries=1))
def total(context, doubled):
    if context.retry_number == 0:
        raise ConnectionError("not yet")
    Path("total.txt").write_text(f"{sum(doubled)} in {os.environ['ROLE']}")


@job(executor_def=celery_executor)
def orders():
    total(amounts().map(double).collect())
