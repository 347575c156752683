from support.servers.catalog import Server, answers
from support.servers.ports import free_port

# Requests without a token are allowed, and an unknown token is refused.
_SETTINGS = 'disable_update_check = true, acl { enabled = true, default_policy = "allow" }'


def _command(run):
    ports = ["-http-port", run.port, "-serf-lan-port", free_port(), "-server-port", free_port()]
    ports += ["-dns-port=-1", "-grpc-port=-1", "-serf-wan-port=-1"]
    options = ["-dev", "-bind", "127.0.0.1", "-client", "127.0.0.1", "-log-level", "warn", "-hcl", _SETTINGS]
    return [run.prefix / "bin/consul", "agent", *options, *ports]


SERVER = Server(
    "Consul 1.7",
    "real server",
    _command,
    program="bin/consul",
    conda=["consul=1.7.3"],
    is_ready=answers("/v1/kv/?keys&consistent", 404),
)
