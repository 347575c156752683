"""The broker and result backend for SQL databases, built on SQLAlchemy Core."""
