"""Parts of `celeriac_conformance.backend_suite`."""
