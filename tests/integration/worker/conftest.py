"""The fixtures of the tests with real workers."""

from support.workers import broker_url, folder, jobs, stage, start

__all__ = ["broker_url", "folder", "jobs", "stage", "start"]
