"""Parts of `celeriac.testing.bus_suite`."""
