"""Tests of batch tasks with real workers."""
