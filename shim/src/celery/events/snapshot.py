"""Cameras, which take periodic snapshots of the cluster state."""

from celeriac.events.snapshot import Polaroid

__all__ = ["Polaroid"]
