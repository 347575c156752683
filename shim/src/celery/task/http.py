"""The webhook tasks of Celery 3. Importing this module registers them."""

from celeriac.web.webhooks import *  # noqa: F403
