"""The logger whose level hides the "Task received" lines. Celery's strategies do not exist here."""

import logging

logger = logging.getLogger(__name__)
