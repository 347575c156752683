from celery import Celery
from django_celery_boost.task import TaskRunFromSignature

app = Celery("exports")
app.config_from_object("django.conf:settings", namespace="CELERY")


@app.task
def render(pk, version):
    from exports.models import Export

    export = Export.objects.get(pk=pk)
    return 12 // export.pages


@app.task(base=TaskRunFromSignature)
def count(pk, version, before=0):
    from exports.models import Chapter

    return Chapter.objects.get(pk=pk).pages + (sum(before) if isinstance(before, list) else before)
