"""Parts of `celeriac.testing.conformance.chord_suite`."""
