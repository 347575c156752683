"""Scenarios that check the guarantees. ``tests/integration`` runs them small, and ``tests/proof`` in full size."""
