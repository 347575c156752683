"""The POSIX side. What only Linux has comes with a fallback for the other systems."""
