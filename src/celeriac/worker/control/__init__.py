"""Worker side of remote control."""
