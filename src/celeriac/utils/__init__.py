"""Public utility modules under Celery's names. Internal helpers do not belong here."""
