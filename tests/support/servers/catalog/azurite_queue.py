from support.servers.catalog import Server

_PROGRAM = "node_modules/.bin/azurite-queue"
_OPTIONS = ("--silent", "--inMemoryPersistence", "--skipApiVersionCheck", "--disableTelemetry")

SERVER = Server(
    "Azurite",
    "emulator",
    lambda run: [run.prefix / _PROGRAM, "--queueHost", "127.0.0.1", "--queuePort", run.port, *_OPTIONS],
    program=_PROGRAM,
    npm=["azurite@3.35.0"],
)
