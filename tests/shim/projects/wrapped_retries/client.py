"""Prints the outcome of each task alone, before a later step and in a chord, and how often a later step has run."""

from pathlib import Path

from celery import chord
from jobs import deferred, hurried, numbered, page, record

for make in numbered.s, lambda: page.s(number=0), hurried.s, deferred.s:
    results = [make().delay(), (make() | record.s()).delay(), chord([make(), make()], record.s()).delay()]
    print(*(result.get(40) for result in results))
print(len(Path("recorded").read_text().splitlines()))
