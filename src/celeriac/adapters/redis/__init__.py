"""Redis broker and result store, compatible with Celery's keys."""
