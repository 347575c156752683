"""Serialization: message formats, serializers, compression and result records."""
