"""Integrations with other frameworks and tools."""
