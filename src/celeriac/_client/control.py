"""The channel through which a client sends remote control commands."""

from __future__ import annotations

from celeriac._client.protocols import AppLike
from celeriac._core.control.client import ControlChannel
from celeriac._core.control.messages import CONTROL_NAME
from celeriac._core.model.ports import Bus
from celeriac._settings.serializers import accepted_content


def make_control_channel(app: AppLike, bus: Bus) -> ControlChannel:
    """Return the channel through which the app sends control commands over `bus`."""
    name = app.conf["control_exchange"] or CONTROL_NAME
    return ControlChannel(bus, app.clock, str(name), accepted_content(app.conf))
