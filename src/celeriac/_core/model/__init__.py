"""Immutable values, ports, facts, clocks, ids and URLs. This package imports nothing else from Celeriac."""
