"""In-process broker and result store (``memory://``)."""
