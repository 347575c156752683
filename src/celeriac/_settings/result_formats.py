"""The formats in which an app writes and accepts results."""

from __future__ import annotations

from celeriac._core.wire.result_formats import ResultFormats
from celeriac._core.wire.serialization.registry import find_serializer
from celeriac._settings import Settings
from celeriac._settings.serializers import key_ring_names, result_serializer_name


def result_formats(conf: Settings) -> ResultFormats:
    """Return the serializers that the app writes results with and accepts them in."""
    written = conf["result_serializer"]
    listed = conf["result_accept_content"]
    accepted = frozenset(conf["accept_content"] if listed is None else listed)
    # `keys` are the entries with which an accept list names the app's encryption keys. It is empty without such keys.
    if (keys := key_ring_names(conf)) or written == "encrypted":  # encrypted results are values within JSON records
        return ResultFormats("json", keys | {"json"} | (accepted - {"encrypted"}))
    if listed is None and written == "json":
        accepted |= {"json"}  # signed messages with plain results
    # The compatibility package may wrap the configured serializer in another. The wrapper is accepted if the configured
    # serializer is.
    wrapper = result_serializer_name(conf)
    if wrapper != written and _is_accepted(written, accepted):
        accepted |= {wrapper}
    return ResultFormats(wrapper, accepted)


def _is_accepted(name: str, accepted: frozenset[str]) -> bool:
    serializer = find_serializer(name)
    return name in accepted or (serializer is not None and serializer.content_type in accepted)
