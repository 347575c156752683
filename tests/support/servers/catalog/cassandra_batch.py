from dataclasses import replace

from support.servers.catalog import cassandra

# Confirms a write only when it is on disk.
SERVER = replace(cassandra.SERVER, command=lambda run: cassandra.command(run, commitlog_sync="batch"))
