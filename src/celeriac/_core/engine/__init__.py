"""The worker's state machine, `step(state, events, now) -> effects`. It uses no I/O, clock or randomness."""
