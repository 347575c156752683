"""Parts of `celeriac.testing.conformance.broker_suite`."""
