"""The MongoDB broker and result backend, on PyMongo."""
