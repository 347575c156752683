import sys

from support.servers.catalog import Server

SERVER = Server(
    "`celeriac serve`",
    "real server",
    lambda run: [sys.executable, "-m", "celeriac", "serve", "--any-name", f"pyro://:secret@127.0.0.1:{run.port}"],
)
