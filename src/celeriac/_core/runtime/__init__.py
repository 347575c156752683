"""Small building blocks for long-running processes: backoff, wakeup pipes, log throttles and fork hooks."""
