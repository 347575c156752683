"""The fixtures of the tests with real workers."""

from support.workers import broker_url, folder, jobs, site, start

__all__ = ["broker_url", "folder", "jobs", "site", "start"]
