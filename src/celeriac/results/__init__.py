"""Implementation of the result classes. Users import them from `celeriac.result`."""
