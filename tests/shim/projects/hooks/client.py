"""Prints the state that each change by each hook leaves."""

from celery import chord
from jobs import app, echo, pay

ENDINGS = [
    ("on_success", "return"),
    ("after_return", "return"),
    ("on_failure", "raise"),
    ("after_return", "raise"),
    ("on_retry", "retry"),
]
app.backend.get_state("creates the tables")
changes = ("nothing", "state", "forget")
rows = [[pay.delay(hook, change, ending).id for change in changes] for hook, ending in ENDINGS]
# The worker has one process, so the others have ended when this has.
print(chord([pay.s("", "", "return"), echo.s(1)], echo.s())().get(40))
for row in rows:
    print(*map(app.backend.get_state, row))
print(repr(app.AsyncResult(rows[2][0]).result))
