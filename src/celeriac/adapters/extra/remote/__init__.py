"""An embedded store on another machine: the server of ``celeriac serve``, its clients, and their two transports."""
