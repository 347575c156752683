from support.servers.catalog import Server

_PROGRAM = "node_modules/.bin/azurite-blob"
_OPTIONS = ("--silent", "--inMemoryPersistence", "--skipApiVersionCheck", "--disableTelemetry")

SERVER = Server(
    "Azurite",
    "emulator",
    lambda run: [run.prefix / _PROGRAM, "--blobHost", "127.0.0.1", "--blobPort", run.port, *_OPTIONS],
    program=_PROGRAM,
    npm=["azurite@3.35.0"],
)
