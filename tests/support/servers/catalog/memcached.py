from support.servers.catalog import Server

SERVER = Server(
    "memcached",
    "real server",
    lambda run: ["memcached", "-u", "nobody", "-l", "127.0.0.1", "-p", run.port, "-m", 256],
    program="memcached",
    apt=["memcached"],
)
