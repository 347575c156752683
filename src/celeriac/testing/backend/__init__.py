"""Parts of `celeriac.testing.backend_suite`."""
