"""Tests of custom states and streams with real workers."""
