from support.servers.catalog import Server
from support.servers.ports import free_port

_START = 'epmd -address 127.0.0.1 & exec "$0"'
"""A port mapper of its own, in the server's process group, so that it ends with the server."""


def command(run):
    settings = {
        "listeners.tcp.default": f"127.0.0.1:{run.port}",
        "distribution.listener.interface": "127.0.0.1",
        "disk_free_limit.absolute": "10MB",
    }
    (run.folder / "rabbitmq.conf").write_text("".join(f"{name} = {value}\n" for name, value in settings.items()))
    (run.folder / "plugins").write_text("[].\n")
    variables = {
        "PATH": f"{run.prefix}/bin:/usr/bin:/bin",
        "HOME": run.folder,
        "ERL_EPMD_PORT": free_port(),
        "RABBITMQ_NODENAME": "adapters@localhost",
        "RABBITMQ_DIST_PORT": free_port(),
        "RABBITMQ_CONFIG_FILE": run.folder / "rabbitmq.conf",
        "RABBITMQ_ENABLED_PLUGINS_FILE": run.folder / "plugins",
        "RABBITMQ_MNESIA_BASE": run.folder / "data",
        "RABBITMQ_LOG_BASE": run.folder / "log",
        "RABBITMQ_SCHEDULER_BIND_TYPE": "u",
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "+sbwt none +sbwtdcpu none +sbwtdio none",
    }
    server = run.prefix / "lib/rabbitmq/sbin/rabbitmq-server"
    return ["env", *(f"{name}={value}" for name, value in variables.items()), "sh", "-c", _START, server]


SERVER = Server(
    "RabbitMQ 4.2", "real server", command, program="lib/rabbitmq/sbin/rabbitmq-server", conda=["rabbitmq-server=4.2.5"]
)
