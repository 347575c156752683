"""The observers of a node, which report what happens to its tasks. `base.py` defines what they are told."""
