"""What Celeriac adds to a task."""
