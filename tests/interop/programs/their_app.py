"""The app as Celery makes it."""

import celery
import common
import jobs
from celery import Celery, exceptions
from kombu import Exchange, Queue
from kombu.common import Broadcast
from kombu.serialization import register

common.register_serializers(register)
app = Celery("interop", broker=common.BROKER, backend=common.BACKEND)
app.conf.update(
    common.SETTINGS,
    worker_hijack_root_logger=True,
    broker_connection_retry_on_startup=True,
    **common.queues(Queue, Exchange, Broadcast),
)
app.set_default()
common.secure(app)
jobs.define(app, exceptions)
package = celery
errors = exceptions
