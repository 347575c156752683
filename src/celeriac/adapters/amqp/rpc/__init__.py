"""The ``rpc://`` result store, which sends results to a reply queue of the client."""
