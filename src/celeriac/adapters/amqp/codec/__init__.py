"""An AMQP 0-9-1 codec without I/O: frames, methods, properties and field tables."""
