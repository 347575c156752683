"""Stores of released versions."""
