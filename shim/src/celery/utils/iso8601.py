"""Parsing of ISO 8601 timestamps."""

from datetime import datetime

from celeriac._core.model.times.iso import parse_iso


def parse_iso8601(datestring: str) -> datetime:
    """Parse a timestamp."""
    return parse_iso(datestring)
