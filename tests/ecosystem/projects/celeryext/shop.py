"""A Flask application whose Celery app is made by Flask-CeleryExt."""

import pathlib

from celery import shared_task
from flask import Flask, current_app, g, has_request_context
from flask_celeryext import FlaskCeleryExt, RequestContextTask

URL = f"sqlite:///{pathlib.Path('celeriac.db').absolute()}"


@shared_task
def describe():
    return [current_app.config["CURRENCY"], has_request_context()]


web = Flask("shop")
web.config.update(CURRENCY="CHF", CELERY_BROKER_URL=URL, CELERY_RESULT_BACKEND=URL, CELERY_TASK_DEFAULT_QUEUE="shop")
celery = FlaskCeleryExt(web).celery


@web.before_request
def choose_language():
    g.language = "fr"


@celery.task(base=RequestContextTask)
def language():
    return g.language


@web.post("/<name>")
def send(name):
    return {"id": celery.tasks[f"shop.{name}"].delay().id}
