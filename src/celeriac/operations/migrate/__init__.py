"""Moving all contents of a store to another one, for ``celeriac migrate``. See ADR 75."""
