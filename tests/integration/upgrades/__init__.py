"""Recorded stores of this and of released versions."""
