"""What a worker imports in the untidy world, besides its app."""

import os

from celeriac import shared_task
from celeriac.signals import celeryd_after_setup


@shared_task
async def unused():
    raise AssertionError("a leftover of the untidy world has run")


@celeryd_after_setup.connect
def consume_idle_queues(instance, **_):
    for queue in os.environ["UNTIDY_QUEUES"].split(","):
        instance.app.queue_selection.select_add(queue)
