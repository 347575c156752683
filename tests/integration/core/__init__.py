"""Tests of the foundations with real workers."""
