"""Parts of `celeriac.testing.conformance.bus_suite`."""
