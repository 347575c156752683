"""The app as this package makes it."""

import common
import jobs

import celeriac
from celeriac import Broadcast, Celeriac, Exchange, Queue, exceptions
from celeriac.serialization import register

common.register_serializers(register)
app = Celeriac("interop", broker=common.BROKER, backend=common.BACKEND)
app.conf.update(common.SETTINGS, **common.queues(Queue, Exchange, Broadcast))
common.secure(app)
jobs.define(app, exceptions)
package = celeriac
errors = exceptions
