"""Conversion between task or broadcast messages and AMQP properties."""
