"""Worker side of remote control."""

from celeriac.worker.control.custom import control_command, inspect_command

__all__ = ["control_command", "inspect_command"]
