import time
from fractions import Fraction
from pathlib import Path

from celery import chord
from vault import describe, fail, join

print(describe.delay(Fraction(1, 3)).get(timeout=40))
print(chord([describe.s(1), describe.s(2)], join.s())().get(timeout=40))
print(repr(fail.delay().get(timeout=40, propagate=False)))
notes = Path("notes.txt")
for _ in range(400):
    if notes.exists() and "failed" in notes.read_text():
        break
    time.sleep(0.1)
print(sorted(set(notes.read_text().splitlines())))
