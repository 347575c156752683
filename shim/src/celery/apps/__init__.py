"""The worker and the scheduler as programs."""
