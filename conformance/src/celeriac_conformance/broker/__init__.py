"""Parts of `celeriac_conformance.broker_suite`."""
