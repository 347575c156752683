"""Limits, lanes and their keys."""
