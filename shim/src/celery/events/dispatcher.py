"""The event dispatcher."""

from celery.events import EventDispatcher

__all__ = ["EventDispatcher"]
