from dataclasses import replace

from support.servers.catalog import memcached

# Holds the data of stand-ins for stores that accept larger values.
SERVER = replace(memcached.SERVER, command=lambda run: [*memcached.SERVER.command(run), "-I", "32m"])
