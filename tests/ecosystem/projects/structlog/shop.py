"""A Django site with the Celery setup that django-structlog documents."""

import logging.config
import pathlib

import structlog
from celery import Celery
from celery.signals import setup_logging
from django.conf import settings
from django.http import JsonResponse
from django.urls import path
from django_structlog.celery.steps import DjangoStructLogInitStep

URL = f"sqlite:///{pathlib.Path('celeriac.db').absolute()}"
app = Celery("shop", broker=URL, backend=URL)
app.steps["worker"].add(DjangoStructLogInitStep)
logger = structlog.get_logger("shop")


@setup_logging.connect
def configure_logging(**_):
    logging.config.dictConfig(settings.LOGGING)


@app.task
def order():
    logger.info("ordered")
    return charge.delay().id


@app.task(bind=True)
def charge(self):
    if not self.request.retries:
        raise self.retry(countdown=0)
    raise ValueError("declined")


def send(_request, expires):
    request_id = structlog.contextvars.get_contextvars()["request_id"]
    return JsonResponse([order.apply_async(expires=float(expires)).id, request_id], safe=False)


urlpatterns = [path("order/<expires>", send)]
