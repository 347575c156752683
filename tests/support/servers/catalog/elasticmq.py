from support.servers.catalog import CLASSPATH, Server

_SETTINGS = """
include classpath("application.conf")
node-address {{ protocol = http, host = "127.0.0.1", port = {port}, context-path = "" }}
rest-sqs {{ enabled = true, bind-hostname = "127.0.0.1", bind-port = {port}, sqs-limits = strict }}
rest-stats.enabled = false
"""


def _command(run):
    (settings := run.folder / "elasticmq.conf").write_text(_SETTINGS.format(port=run.port))
    return run.java(f"-Dconfig.file={settings}", "org.elasticmq.server.Main", heap_mb=384)


SERVER = Server(
    "ElasticMQ 1.7", "emulator", _command, program=CLASSPATH, maven=["org.elasticmq:elasticmq-server_2.13:1.7.1"]
)
