"""Conformance suites for authors of adapters.

The suites `broker_suite`, `backend_suite`, `bus_suite`, `kv_suite`, `chord_suite` and `fault_suite` verify an adapter;
`mutation`, `clients` and `proxy` hold their helpers. `chaos` is the command ``celeriac chaos``, which does not import
pytest.
"""
