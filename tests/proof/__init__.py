"""The scenarios of `support.scenarios` in full size; the small forms are in ``tests/integration``."""
