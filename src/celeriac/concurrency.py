"""Base classes for custom pools and custom autoscalers."""

from celeriac._core.pools.custom import BasePool, EventletPool, GeventPool, PreforkPool, SoloPool, apply_target
from celeriac.worker.autoscale import Autoscaler

__all__ = ["Autoscaler", "BasePool", "EventletPool", "GeventPool", "PreforkPool", "SoloPool", "apply_target"]
