"""The migrations that create the tables of the broker and result backend ``django://``."""
