#!/bin/sh
# django-celery-outbox 0.4.3 requires sentry-sdk>=2.0.0, so a new installation gets 3.1.0. With that, every call raises
# before its row is written, also in a project that does not use Sentry.
# Seen: TypeError: start_span() got an unexpected keyword argument 'op'; rows: 0
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/python -m pip install -q --no-compile django-celery-outbox==0.4.3 sentry-sdk==3.1.0 celery==5.7.0 django==5.2.20
cat >program.py <<'PROGRAM'
import django
from django.conf import settings
from django.db import connection, transaction

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}
settings.configure(INSTALLED_APPS=["django_celery_outbox"], DATABASES={"default": database})
django.setup()
from django_celery_outbox import OutboxCelery
from django_celery_outbox.models import CeleryOutbox

with connection.schema_editor() as editor:
    editor.create_model(CeleryOutbox)
seen = None
with transaction.atomic():
    try:
        OutboxCelery(broker="memory://").send_task("any")
    except TypeError as error:
        seen = f"TypeError: {error}; rows: {CeleryOutbox.objects.count()}"
print(seen)
assert seen == "TypeError: start_span() got an unexpected keyword argument 'op'; rows: 0"
PROGRAM
venv/bin/python program.py
