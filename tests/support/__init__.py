"""Helpers that tests in more than one folder use. It contains no tests."""
