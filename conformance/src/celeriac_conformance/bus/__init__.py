"""Parts of `celeriac_conformance.bus_suite`."""
