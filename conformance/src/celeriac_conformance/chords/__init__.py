"""Parts of `celeriac_conformance.chord_suite`."""
