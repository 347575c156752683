"""Chains, groups and chords as values.

`canvas.py` has a workflow as a tree of expressions, `chords.py` has what a store keeps to count a chord, and
`derived_ids.py` gives the tasks of a workflow their ids.
"""
