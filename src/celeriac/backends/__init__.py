"""Result stores under the import paths that Celery uses.

The modules here only re-export the classes, which are implemented in `adapters/`.
"""
