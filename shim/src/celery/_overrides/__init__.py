"""Methods of Celery's classes that a program replaces or overrides: each takes effect, or is reported."""
