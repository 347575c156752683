"""Serializers, compression and signing of message bodies and results."""
