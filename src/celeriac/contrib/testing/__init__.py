"""Celery's import paths for the tools in `celeriac.testing`; re-exports only."""
