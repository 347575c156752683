"""Formatting that several commands share: tables, JSON, results and the banner."""
