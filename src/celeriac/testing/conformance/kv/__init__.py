"""Parts of `celeriac.testing.conformance.kv_suite`."""
