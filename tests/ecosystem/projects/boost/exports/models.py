from django.db import models
from django_celery_boost.models import CeleryTaskModel


class Export(CeleryTaskModel):
    celery_task_name = "exports.render"
    pages = models.IntegerField(default=3)


class Chapter(CeleryTaskModel):
    celery_task_name = "exports.count"
    pages = models.IntegerField()
