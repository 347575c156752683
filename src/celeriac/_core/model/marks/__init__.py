"""The headers and properties that Celeriac adds to a message, with one module for each purpose.

A feature may need a *mark* on a message that the engine or a store can read. The lower layers cannot import
`_features/`, so such marks are defined here, for example in `durable.py` and `equal_calls.py`. Others belong to the
engine itself, such as the count of starts in `attempts.py` and the ancestors of a message in `cancel_scope.py`.
"""
