"""The name of the bundle that a message belongs to, for tools that show the message."""

from __future__ import annotations

from celeriac._client.protocols import AppLike
from celeriac._core.model.errors import BackendError, ImproperlyConfigured
from celeriac._core.model.marks.cancel_scope import scope_of
from celeriac._core.model.message import Message
from celeriac._features.bundles.ledger import KEEP_S
from celeriac._features.bundles.listing import Listing
from celeriac._features.bundles.members import slot_of


def bundle_name_of(app: AppLike, message: Message) -> str:
    """Return the name, or "" if the message is in no bundle or the name cannot be found. Never raises."""
    if (slot := slot_of(message)) is not None:
        return slot[2]

    # The calls of `durable.call` have no slot. They only have the id of the bundle among their ancestors.
    ancestors = scope_of(message).ancestors
    try:
        return Listing(app, KEEP_S).unfinished_name(ancestors) if ancestors else ""
    except (ImproperlyConfigured, BackendError):  # the rest of what is known about the message is still worth showing
        return ""
