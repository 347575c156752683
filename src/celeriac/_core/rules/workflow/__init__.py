"""Workflow semantics as pure functions: building a workflow, assigning its ids, and advancing it after each task."""
