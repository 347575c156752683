"""Tests of what Celeriac adds to a task, with real workers."""
