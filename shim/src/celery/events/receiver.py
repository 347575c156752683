"""The event receiver."""

from celery.events import EventReceiver

__all__ = ["EventReceiver"]
