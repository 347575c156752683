"""AMQP 0-9-1 client: connections, channels, heartbeats and publisher confirms."""
