from support.servers.catalog import Server


def command(run):
    options = ["--bind_ip", "127.0.0.1", "--nounixsocket", "--wiredTigerCacheSizeGB", "0.25", "--quiet"]
    return [run.prefix / "bin/mongod", "--dbpath", run.folder, "--port", run.port, *options]


SERVER = Server("MongoDB 8.3", "real server", command, program="bin/mongod", conda=["mongodb=8.3.7"])
