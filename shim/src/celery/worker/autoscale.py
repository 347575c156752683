"""The base class of custom autoscalers."""

from celeriac.worker.autoscale import AUTOSCALE_KEEPALIVE, Autoscaler

__all__ = ["AUTOSCALE_KEEPALIVE", "Autoscaler"]
