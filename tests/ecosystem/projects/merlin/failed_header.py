"""Print what the body of a chord gets from a header task that raises. Merlin makes such a chord go on."""

from celery import chord
from merlin.celery import app

fails = app.signature("celery.accumulate", kwargs={"index": 1}, queue="[merlin]_merlin")
print(chord([fails], app.signature("celery.accumulate", queue="[merlin]_merlin"))().get(timeout=60, propagate=False))
