"""Celeriac beside the fastest task queues for Python: `python -m bench.field`. It runs on the harness of `bench.ordinary`.

- `systems.py` lists the libraries, and `on_NAME.py` is the app of each. All run the tasks of `work.py`.
- `calls.py` turns the ways in which a library sends into the calls of a client.
- `rows.py` measures, and `table.py` prints.
"""
