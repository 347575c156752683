"""What an app needs from the administrator of its broker, as `celeriac schema` prints it."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct


class BrokerUsage(Struct, frozen=True):
    """How an app uses its broker."""

    queues: Sequence[str]
    """The queues of its tasks, by the app's names for them."""
    exchanges: Sequence[str] = ()
    """The exchanges that its routes and tasks send to."""
    has_direct_queues: bool = False
    """Whether each worker also has a queue of its own."""
    control_topic: str = ""
    """The topic of remote control on the bus, or empty if that is off."""
    result_store: str = ""
    """The name in the facts of its result store, if it has one."""


class Resource(Struct, frozen=True):
    """Something on the server that the app uses."""

    kind: str
    """The server's word for it, such as ``queue``, ``exchange``, ``topic`` or ``group``."""
    name: str
    """The name on the server. ``*`` stands for any text, and ``?`` for one character."""
    rights: tuple[str, ...]
    """The server's names of the rights that the app needs on it."""
    purpose: str
    """What it is for, in a few words."""


class Requirements(Struct, frozen=True):
    """All that the workers, clients and commands of an app need on one broker."""

    resources: Sequence[Resource]
    grant: str
    """The commands or the policy that give exactly these rights, in the form that the server's tools take."""
