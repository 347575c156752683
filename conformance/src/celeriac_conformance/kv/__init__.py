"""Parts of `celeriac_conformance.kv_suite`."""
