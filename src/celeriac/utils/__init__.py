"""Celery's public utility modules `utils.log` and `utils.graph`. Internal helpers do not belong here."""
