"""Tests of unique and debounced tasks with real workers."""
