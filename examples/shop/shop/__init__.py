"""The project. Importing it creates the app, so that the site can send tasks."""

from shop.celery import app

__all__ = ["app"]
