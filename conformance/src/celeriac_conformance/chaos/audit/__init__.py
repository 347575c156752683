"""Audit logs, which record every claim and result of a chaos test in the store. `base` has their interface."""
