"""Atomic tasks."""
