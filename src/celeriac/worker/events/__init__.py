"""Publishing of worker and task events."""
