"""Finding the transport options and URL parameters that the configured broker and stores do not apply.

The functions yield pairs of a description and advice, from which the app makes a warning. They use two descriptions:

- A `row` identifies the built-in adapter for a URL. Its `name`, such as ``redis``, is empty for any other adapter.
- A `table` says which transport options that adapter reads (`applied`), and which URL parameters (`in_url`).

`FROM_THE_APP` has the options that the app itself passes to adapters, such as ``lease_s``.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator, Mapping
from typing import Any
from urllib.parse import parse_qsl

from celeriac._core.model.stores.tls import is_tls_option
from celeriac._core.model.stores.urls import mask_url
from celeriac._core.rules.options import nearest
from celeriac.adapters.option_table import (
    BACKEND_OPTIONS,
    BROKER_OPTIONS,
    COMMON_ADVICE,
    FROM_THE_APP,
    AdapterOptions,
)
from celeriac.adapters.table import REDIS_SCHEMES, Adapter, backend_row, broker_row

_OF_PYLIBMC = frozenset({"behaviors", "binary"})
"""The keys of `cache_backend_options` that only pylibmc reads, and that have no effect."""
_OF_SENTINELS = frozenset({"username", "password"})
"""The keys of ``sentinel_kwargs`` that take effect, besides the TLS options."""
_OF_PREDEFINED_QUEUES = frozenset({"backoff_policy", "backoff_tasks"})
"""The keys of an entry in ``predefined_queues`` that have no effect."""


def find_for_broker(conf: Mapping[str, Any], url: str, *, keeps_results: bool) -> Iterator[tuple[str, str]]:
    """Yield a description and the advice for each option without effect on the broker at `url`.

    `keeps_results` tells whether the URL is also that of the result backend, which may read further parameters.
    """
    row = broker_row(url)
    table = BROKER_OPTIONS.get(row.name)
    # An adapter of another distribution may read any option, so its options are not checked. The exception is
    # ``queue_order_strategy``, which cannot take effect because every adapter has to serve all queues.
    if table is None:
        if "queue_order_strategy" in conf["broker_transport_options"]:
            yield "queue_order_strategy in broker_transport_options", COMMON_ADVICE["queue_order_strategy"]
        return
    of_backend = BACKEND_OPTIONS[row.name].in_url if keeps_results and row.name in BACKEND_OPTIONS else ()
    yield from _in_options("broker_transport_options", conf["broker_transport_options"], row, table)
    yield from _in_url("broker_url", url, row, table, () if of_backend == "driver" else of_backend)
    if ";" in url and row.name != "amqp" and conf["broker_failover_strategy"] not in (None, "round-robin"):
        yield "broker_failover_strategy", f"on {row.name}, the servers are tried in the order of broker_url"


def find_replaced_transport(url: str) -> Iterator[tuple[str, str]]:
    """Yield a description and the advice if the program has registered a kombu transport for the scheme of `url`."""
    scheme = url.partition(":")[0].partition("+")[0]
    transport = getattr(sys.modules.get("kombu.transport"), "TRANSPORT_ALIASES", {}).get(scheme)
    if transport is not None and not str(transport).startswith("kombu.transport."):
        advice = f"tasks do not pass through {transport}; port it as docs/extending/write-a-broker.md describes"
        if scheme in REDIS_SCHEMES:
            advice += ". Check your priorities too: here 0 is the most urgent, whichever order that transport has"
        yield f"{scheme!r} in kombu's TRANSPORT_ALIASES", advice


def find_for_backend(conf: Mapping[str, Any], url: Any, *, is_brokers: bool) -> Iterator[tuple[str, str]]:
    """Like `find_for_broker`, for the result backend. `is_brokers` tells whether its URL is the broker's."""
    row = backend_row(url)
    table = BACKEND_OPTIONS.get(row.name)
    if table is None:
        return
    yield from _in_options("result_backend_transport_options", conf["result_backend_transport_options"], row, table)
    if not is_brokers:  # otherwise `find_for_broker` checks the parameters of that URL
        yield from _in_url("result_backend", url, row, table)
    if row.name == "memcached":
        for name in sorted(_OF_PYLIBMC.intersection(conf["cache_backend_options"])):
            yield f"{name} in cache_backend_options", "it is for pylibmc; use the arguments of pymemcache's client"


def find_for_store(setting: str, url: Any) -> Iterator[tuple[str, str]]:
    """Like `find_for_broker`, for the store that `setting` names, which has no options but those in its URL."""
    row = backend_row(url)
    if row.name:
        yield from _in_url(setting, url, row, BACKEND_OPTIONS[row.name])


def _in_options(
    setting: str, options: Mapping[str, Any], row: Adapter, table: AdapterOptions
) -> Iterator[tuple[str, str]]:
    for name, value in options.items():
        if name in table.applied:
            yield from _nested(setting, name, value)
        elif name in FROM_THE_APP or name in row.settings or is_tls_option(name):
            continue
        elif row.name != "memory" or name in COMMON_ADVICE:  # tests may keep the options of the real broker
            yield f"{name} in {setting}", _advice(str(name), row, table, table.applied)


def _nested(setting: str, name: str, value: Any) -> Iterator[tuple[str, str]]:
    """Yield the keys without effect in an option that is itself a mapping of options."""
    if not isinstance(value, Mapping):
        return
    if name == "sentinel_kwargs":
        for key in value:
            if key not in _OF_SENTINELS and not is_tls_option(key):
                yield f"{name}.{key} in {setting}", "sentinels have their own login and TLS options, and share the rest"
    elif name == "predefined_queues":
        for key in sorted(_OF_PREDEFINED_QUEUES & {key for queue in value.values() for key in queue}):
            yield f"{name}.{key} in {setting}", "use the task options autoretry_for and retry_backoff"


def _in_url(
    setting: str, url: str, row: Adapter, table: AdapterOptions, also: Collection[str] = ()
) -> Iterator[tuple[str, str]]:
    """Yield the parameters of a URL that have no effect. `also` has those that another user of the same URL reads.

    If `table.in_url` is ``"driver"``, the parameters go to the driver, and none is reported.
    """
    if table.in_url == "driver":
        return
    # What follows a password in a query is masked, because it could be a part of that password. The warning therefore
    # names a parameter only if the masked URL still shows it.
    shown = mask_url(url)
    for name, _ in (pair for each in url.split(";") for pair in parse_qsl(each.partition("?")[2])):
        if name in table.in_url or name in also or is_tls_option(name):
            continue
        what = f"{name} in {setting}" if f"{name}=" in shown else f"a parameter after the password in {setting}"
        if name in table.applied or name in FROM_THE_APP:
            yield what, "it is not read from the URL; set it in the transport options"
        else:
            yield what, _advice(name, row, table, table.in_url)


def _advice(name: str, row: Adapter, table: AdapterOptions, applied: Collection[str]) -> str:
    advice = table.advice.get(name) or COMMON_ADVICE.get(name)
    if advice:
        return advice
    meant = nearest(name, sorted(applied))
    return f"did you mean {meant}?" if meant else f"the {row.name} adapter has no such option; remove it"
