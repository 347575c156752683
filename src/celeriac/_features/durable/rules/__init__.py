"""The journal of a durable task, and the pure functions that decide about it.

The journal has an entry for each step, loop or wait of the body. In the names of this package, "step" means any of
these. A transition may be applied twice, because the reply to a write may be lost.

Read `records.py` first, and then `admission.py`. The docstring of `celeriac._features.durable` defines the terms, and
lists the modules.
"""
