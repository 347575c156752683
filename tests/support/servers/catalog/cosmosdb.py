from support.servers.catalog import Server

_PROGRAM = "node_modules/.bin/cosmosdb-server"

# The emulator answers the read of a missing document with status 500 instead of 404, unless it has this header.
_PRELOAD = """
const { Server } = require("http"), emit = Server.prototype.emit;
Server.prototype.emit = function (event, request) {
  if (event === "request" && request.method === "GET")
    request.headers["x-ms-documentdb-query-enablecrosspartition"] = "true";
  return emit.apply(this, arguments);
};
"""


def _command(run):
    (preload := run.folder / "preload.js").write_text(_PRELOAD)
    return ["node", "-r", preload, run.prefix / _PROGRAM, "--host", "127.0.0.1", "-p", run.port, "--no-ssl"]


SERVER = Server("cosmosdb-server", "emulator", _command, program=_PROGRAM, npm=["@vercel/cosmosdb-server@1.0.1"])
