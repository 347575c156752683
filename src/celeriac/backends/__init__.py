"""Result stores under the import paths that Celery uses. The implementations are in `celeriac.adapters`."""
