"""The due times of periodic tasks: crontab fields, time zones, and the handling of missed runs."""
