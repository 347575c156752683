from pathlib import Path

from pyramid.config import Configurator
from pyramid_celery import celery_app


@celery_app.task
def tick():
    Path("ticked").touch()


def main(global_config, **settings):
    config = Configurator(settings=settings)
    config.include("pyramid_celery")
    config.configure_celery(global_config["__file__"])
    return config.make_wsgi_app()
