"""Bundles as an operator sees them: `app.operations.bundles`. The bundles themselves are in `celeriac._features.bundles`.

- `actions.py` has the class with the list and the four actions.
- `reading.py` reads the status of one bundle, and pages of the list.
- `reasons.py` explains why a bundle has not ended, from the messages that `search.py` finds in the broker.
"""
