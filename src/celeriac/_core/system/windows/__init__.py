"""The Windows side."""
