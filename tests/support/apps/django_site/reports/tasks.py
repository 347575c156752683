"""One task for Django's task API, and a periodic Celeriac task."""

import django
from django.core.cache import cache
from django.utils import timezone

from celeriac import shared_task

if django.VERSION >= (6, 0):
    from django.tasks import task
else:
    from django_tasks import task


@task
async def count_words(text: str) -> int:
    return len(text.split())


@shared_task
def heartbeat() -> None:
    cache.set("heartbeat", timezone.now())
