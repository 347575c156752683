"""Client side: sending task messages and waiting for their results."""
