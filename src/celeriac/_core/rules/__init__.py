"""Pure decision logic. It does no I/O and starts no threads; time and randomness are passed in."""
