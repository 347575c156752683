"""The key-value and transaction endpoints of a Consul agent. HashiCorp has no client for Python."""

from __future__ import annotations

import base64
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple
from urllib.parse import quote

from celeriac._core.model.stores.urls import parse_url
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable, classified_error
from celeriac.adapters.simple.endpoint import HttpEndpoint
from celeriac.adapters.simple.http import HttpClient

VALUE_BYTES_MAX = 512 * 1024
"""The default of the server's ``kv_max_value_size``."""
TRANSACTION_VALUE_BYTES_MAX = 300_000
"""A larger value does not fit into a transaction, in which it is encoded as base64."""
_TRANSACTION_BYTES_MAX = 500_000
OPERATIONS_MAX = 64
_CONFLICTS = ("doesn't exist", "current modify index")
"""Parts of the errors which say that a key is missing or has changed."""

Operation = dict[str, Any]


class Pair(NamedTuple):
    """A stored key. After an operation other than ``get``, the value is empty."""

    value: bytes
    modify_index: int
    flags: int


def operation(verb: str, key: str, value: bytes = b"", index: int = 0) -> Operation:
    """Return one operation of a transaction."""
    return {"KV": {"Verb": verb, "Key": key, "Value": base64.b64encode(value).decode(), "Index": index}}


class ConsulClient:
    """Thread-safe. The ACL token is the password in the URL, or else the variable ``CONSUL_HTTP_TOKEN``."""

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        parsed = parse_url(url)
        self.endpoint = HttpEndpoint.parse(parsed, options, 8500)
        self._token = parsed.password or os.environ.get("CONSUL_HTTP_TOKEN")
        self._http: Any = None

    def connect(self, prefix: str, timeout_s: float) -> None:
        """Connect, and check that the keys with `prefix` can be read."""
        headers = {"X-Consul-Token": self._token} if self._token else {}
        self._http = HttpClient(f"{self.endpoint.origin}/v1/", headers, timeout_s, self.endpoint.tls)
        self.get(f"{prefix}celeriac-probe")

    def close(self) -> None:
        """Close the connections."""
        self._http.close()

    def get(self, key: str) -> Pair | None:
        """Return a key, or None."""
        found = self._http.request("GET", f"kv/{quote(key)}?consistent", {404})
        return None if found.status_code == 404 else _pair(found.json()[0])

    def get_many(self, keys: Sequence[str]) -> list[Pair | None]:
        """Return keys in their order, with None for missing ones."""
        done = self.transact([[operation("get", key)] for key in keys])
        return [None if pairs is None else pairs[key] for key, pairs in zip(keys, done, strict=True)]

    def get_tree(self, prefix: str) -> dict[str, Pair]:
        """Return all keys with a prefix."""
        found = self._http.request("GET", f"kv/{quote(prefix)}?recurse&consistent", {404})
        return {} if found.status_code == 404 else {each["Key"]: _pair(each) for each in found.json()}

    def refuses(self, key: str) -> bool:
        """Return whether the agent answers a read of this key as it does for an invalid name."""
        return self._http.request("GET", f"kv/{quote(key)}", {400, 404, 500}).status_code in {400, 500}

    def put(self, key: str, value: bytes, **parameters: int) -> bool:
        """Store a value. Return False if the condition ``cas`` is given and does not hold."""
        return bool(self._http.request("PUT", f"kv/{quote(key)}", content=value, params=parameters).json())

    def delete(self, key: str) -> None:
        """Delete a key, if it exists."""
        self._http.request("DELETE", f"kv/{quote(key)}")

    def keys(self, prefix: str, separator: str = "") -> list[str]:
        """List the keys with a prefix, each up to the next `separator`."""
        found = self._http.request("GET", f"kv/{quote(prefix)}?keys&consistent&separator={quote(separator)}", {404})
        return [] if found.status_code == 404 else list(found.json())

    def transact(self, groups: Sequence[Sequence[Operation]]) -> list[dict[str, Pair] | None]:
        """Apply each group of operations atomically, several groups per request.

        Returns:
            For each group, None if one of its keys was missing or had changed. Otherwise, a mapping that includes the
            keys that it read or wrote.
        """
        done: list[dict[str, Pair] | None] = [None] * len(groups)
        for batch in _batches(groups):
            numbers = batch
            while numbers:
                # An error names the position of an operation. This list has the group of each position.
                group_numbers = [number for number in numbers for _ in groups[number]]
                operations = [each for number in numbers for each in groups[number]]
                answer = self._http.request("PUT", "txn?consistent", {409}, json=operations).json()
                if not answer["Errors"]:
                    pairs = {each["KV"]["Key"]: _pair(each["KV"]) for each in answer["Results"] or ()}
                    for number in numbers:
                        done[number] = pairs
                    break

                # The whole transaction was rolled back, so the other groups are sent again.
                failed = {group_numbers[_conflicting(error)] for error in answer["Errors"]}
                numbers = [number for number in numbers if number not in failed]
        return done


def _conflicting(error: Mapping[str, Any]) -> int:
    """Return the position of an operation whose condition failed. Raise for any other error."""
    reason = error["What"]
    if any(part in reason for part in _CONFLICTS):
        return int(error["OpIndex"])
    raise classified_error(
        StoreMisconfigured if "Permission denied" in reason else StoreUnavailable, f"Consul: {reason}"
    )


def _batches(groups: Sequence[Sequence[Operation]]) -> Iterator[list[int]]:
    """Yield the positions of the groups, in batches that fit into one transaction."""
    batch = list[int]()
    count = 0
    size = 0
    for number, group in enumerate(groups):
        group_size = len(json.dumps(group))
        if count + len(group) > OPERATIONS_MAX or size + group_size > _TRANSACTION_BYTES_MAX:
            yield batch
            batch = []
            count = 0
            size = 0

        batch.append(number)
        count = count + len(group)
        size = size + group_size
    yield batch


def _pair(stored: Mapping[str, Any]) -> Pair:
    return Pair(base64.b64decode(stored["Value"] or ""), stored["ModifyIndex"], stored["Flags"])
