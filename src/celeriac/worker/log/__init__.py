"""Logging in worker processes."""
