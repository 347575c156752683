"""Brokers and result stores, one package per technology. `celeriac.adapters.registry` loads them by URL scheme."""
