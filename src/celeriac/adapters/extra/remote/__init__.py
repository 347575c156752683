"""An embedded store on another machine: the server of ``celeriac serve``, its clients, and their two transports.

Each broker or backend object of a client is one *remote session*. It has a random id that is sent with every request,
and the server holds its claims under one lease, whichever connections it uses.
"""
