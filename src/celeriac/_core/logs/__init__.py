"""Logging: the setup of a process, the formatters, and the log lines about tasks."""
