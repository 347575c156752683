"""Compare the live objects of real Celery with those of the compatibility package.

A program can read any attribute of the objects that Celery hands to it, patch it in a test, or copy the object. No list
written by hand covers that. So one program, in `probe/`, runs with each library and records what it sees. Only the
objects at which it starts are listed by hand. The run with Celery finds their names, and the other run asks for the same.

A fact is one recorded answer, such as the type of ``app.backend.expires``. Its path names the place at which it was seen.

- `runs.py` runs the probe with both interpreters, and returns their facts.
- `differences.py` turns the facts into differences.
- `excuses.py` reads `excuses.txt`, and decides which differences fail `tests/shim/test_comparison.py`.
- `__main__.py` prints the counts and the differences: ``make compare-objects``.
"""
