"""The child process: runs tasks and builds their outcomes."""
