"""The journals of durable tasks in the state store, and the events and outcomes that those tasks wait for.

Nothing here runs a task, so these modules also serve senders, operators and `celeriac._features.output`. Of the rest of
the feature they import only `celeriac._features.durable.rules`. Read `store.py` first. The docstring of
`celeriac._features.durable` defines the terms, and lists the keys and the modules.
"""
