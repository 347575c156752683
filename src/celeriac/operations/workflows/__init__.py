"""Chains, groups and chords.

`listing.py` lists the open and failed workflows, and explains a task by the rest of its workflow. `graph.py` finds the
tasks of one workflow and their order. Both read the task history. That is a moment behind, so `failed_steps.py` reads
the failed steps from the broker too.
"""
