"""Superset's own Celery settings, with a time zone, further periodic tasks and, if they are given, other servers."""

import os

from cachelib.file import FileSystemCache
from superset.config import CeleryConfig

SECRET_KEY = "a key for tests, which is long enough for Superset"
SQLALCHEMY_DATABASE_URI = os.environ["DATABASE"]
FEATURE_FLAGS = {"ALERT_REPORTS": True}
ALERT_REPORTS_WORKING_TIME_OUT_LAG = 120
RESULTS_BACKEND = FileSystemCache("sql_lab")
WTF_CSRF_ENABLED = False

# Superset sends the time of each alert as a naive datetime in UTC, whatever this says.
CeleryConfig.timezone = "Asia/Shanghai"
CeleryConfig.broker_url = os.environ.get("BROKER", CeleryConfig.broker_url)
CeleryConfig.result_backend = os.environ.get("RESULTS", CeleryConfig.result_backend)
CeleryConfig.beat_schedule |= {
    "prune_logs": {"task": "prune_logs", "schedule": 5, "kwargs": {"retention_period_days": 30}},
    # In this older form, the task reads the number from the properties of its message.
    "prune_query": {"task": "prune_query", "schedule": 5, "options": {"retention_period_days": 30}},
}
