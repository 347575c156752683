"""The broker and the result backend that keep one file per message or result."""
