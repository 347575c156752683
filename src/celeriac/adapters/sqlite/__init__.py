"""SQLite broker and result store (``sqlite:///file``)."""
