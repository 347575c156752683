"""Parts of `celeriac.testing.joins_suite`."""
