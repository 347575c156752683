"""Parsing of ISO 8601 timestamps."""

from celeriac.wire.headers import parse_iso as parse_iso8601

__all__ = ["parse_iso8601"]
