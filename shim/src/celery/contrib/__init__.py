"""Optional extensions."""
