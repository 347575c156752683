"""The node: the worker process that talks to the broker and drives the engine."""
