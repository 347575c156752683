"""Recognition of TLS options by their names, so that none of them can be ignored."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import parse_qsl

_TLS_OPTION = re.compile(
    r"(ssl|tls).*|.*_(ssl|tls)|ca_?certs?|cacertfile|cert_reqs|certfile|keyfile|check_hostname|verify(_certs)?",
    re.IGNORECASE,
)


def is_tls_option(name: object) -> bool:
    """Return whether the name of an option is about TLS, in the spelling of any driver."""
    return _TLS_OPTION.fullmatch(str(name)) is not None


def find_tls_options(url: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the TLS options that have a value, from `options` and from the query of each URL in `url`."""
    in_url = [pair for each in url.split(";") for pair in parse_qsl(each.strip().partition("?")[2])]
    given = (*options.items(), *in_url)
    return {name: value for name, value in given if is_tls_option(name) and value not in (None, "", {})}
