"""Parts of `celeriac.testing.conformance.joins_suite`."""
