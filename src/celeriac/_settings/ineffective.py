"""The options of the broker and the stores that have no effect."""

from __future__ import annotations

import os
from collections.abc import Iterator

from celeriac._settings import Settings
from celeriac._settings.addresses import backend_url, broker_url, has_aliased_backend
from celeriac._settings.near_misses import find_in_environment
from celeriac._settings.transport_options import (
    find_for_backend,
    find_for_broker,
    find_for_store,
    find_replaced_transport,
)


def find_ineffective_options(conf: Settings) -> list[tuple[str, str]]:
    """Return the transport options, URL parameters and environment variables without effect, each with advice.

    They are reported when a connection is first made, because settings may be assigned in any order until then.
    """
    return list(dict.fromkeys((*ineffective_for_broker(conf), *ineffective_for_backend(conf))))


def ineffective_for_broker(conf: Settings) -> Iterator[tuple[str, str]]:
    """Yield each setting or option that has no effect on the configured broker, with the reason."""
    for url in (broker_url(conf), broker_url(conf, for_writing=True)):
        yield from find_replaced_transport(url)
        yield from find_for_broker(conf, url, keeps_results=url == backend_url(conf))
    for setting in ("state_backend", "task_blob_store"):
        if conf[setting] not in (broker_url(conf), backend_url(conf)):
            yield from find_for_store(setting, conf[setting])
    if conf["task_inherit_parent_priority"] and conf["task_default_priority"] is not None:
        yield "task_inherit_parent_priority", "task_default_priority takes precedence; remove one of them"
    yield from find_in_environment(os.environ, conf.without_defaults())


def ineffective_for_backend(conf: Settings) -> Iterator[tuple[str, str]]:
    """Yield each setting or option that has no effect on the configured result backend, with the reason."""
    url = backend_url(conf)
    # A class of the application's own may read any option.
    if not has_aliased_backend(conf):
        yield from find_for_backend(conf, url, is_brokers=url == broker_url(conf))
