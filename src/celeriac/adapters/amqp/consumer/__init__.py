"""Consuming from RabbitMQ: prefetch, unacknowledged deliveries, hold queues and settlement."""
