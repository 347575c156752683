"""User components of a worker: bootsteps, timers, message consumers and the signals that the node sends."""
