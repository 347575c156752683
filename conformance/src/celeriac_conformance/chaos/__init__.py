"""The implementation of ``celeriac chaos``. Start reading at `celeriac_conformance.chaos.runner`."""
