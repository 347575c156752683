"""The server's limits on the channels of a connection, and on the consumers of a channel.

A refused consumer closes its channel with all deliveries, so each task queue has a channel of its own. Hold queues
share channels. The server's ``channel_max`` thus limits the queues that one worker can consume.
"""

from __future__ import annotations

import math

from celeriac.adapters.base.errors import StoreMisconfigured

CONSUMERS_MAX = 10
"""The most consumers on a channel, which is Amazon MQ's default of ``consumer_max_per_channel``.

One too many closes the whole connection, and no server announces its limit. So this one is always kept.
"""
_SPARE_CHANNELS = 10
"""For declarations, listings, the front queues, the revocations and remote control."""


def check_channels(*, task_queue_count: int, hold_queue_count: int, channels_max: int) -> None:
    """Raise StoreMisconfigured if the queues do not fit on one connection. A single queue is always tried."""
    needed = task_queue_count + math.ceil(hold_queue_count / CONSUMERS_MAX) + _SPARE_CHANNELS
    if needed > channels_max and task_queue_count > 1:
        raise StoreMisconfigured(
            f"a worker needs {needed} channels for {task_queue_count} queues, but the server's channel_max is "
            f"{channels_max}; raise it in rabbitmq.conf, or divide the queues among more workers"
        )
