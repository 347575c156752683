"""The project. Importing it creates the app."""

from mysite.celery import app

__all__ = ["app"]
