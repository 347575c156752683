"""Parts of `celeriac.testing.conformance.backend_suite`."""
