"""The implementation of ``celeriac chaos``. Start reading at `celeriac.chaos.runner`."""
