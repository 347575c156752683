"""Chains, groups and chords as values.

`canvas.py` has a workflow as a tree of expressions, `chords.py` has what a store keeps to count a chord, and
`derived_ids.py` gives the tasks of a workflow their ids.

Terms
-----

- An *expression* is the immutable form of a workflow or of a part of it: a `Leaf`, which is one call, or a `Chain`, a
  `Group` or a `Chord` of further expressions.
- To *freeze* an expression is to give each of its tasks and groups an id. It is then *frozen*.
- The ids that Celeriac generates for a workflow are *derived*: they are computed from one secret value, the *seed*.
  They share a prefix, their *block*, and sort by their position in it.
- A *chord part* is one result that a store counts before the body of a chord starts.
- *Stamps* are the values with which a user labels the calls of a workflow. The option ``stamped_headers`` lists their
  names.
"""
