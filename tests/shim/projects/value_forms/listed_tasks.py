"""A module for the settings `imports` and `include`."""
