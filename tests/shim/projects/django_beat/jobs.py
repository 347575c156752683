import os

from celery import Celery

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "site_settings")
app = Celery("jobs")
app.config_from_object("django.conf:settings", namespace="CELERY")


@app.task(bind=True)
def note(self, name):
    assert self.request.periodic_task_name == name
    open(f"ran-{name}", "w").close()
