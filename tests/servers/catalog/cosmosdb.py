from servers.catalog import Server

_PROGRAM = "node_modules/.bin/cosmosdb-server"

SERVER = Server(
    "cosmosdb-server",
    "emulator",
    lambda run: [run.prefix / _PROGRAM, "--host", "127.0.0.1", "-p", run.port, "--no-ssl"],
    program=_PROGRAM,
    npm=["@vercel/cosmosdb-server@1.0.1"],
)
