"""The same stage as the small forms have."""

from __future__ import annotations

from support.scenarios.stage import empty_stage, inspector
from support.workers import folder, jobs

__all__ = ["empty_stage", "folder", "inspector", "jobs"]
