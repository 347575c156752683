"""Parts of `celeriac.testing.broker_suite`."""
