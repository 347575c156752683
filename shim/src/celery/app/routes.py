"""The class of ``app.amqp.router``."""

from celery.app.amqp import Router

__all__ = ["Router"]
