from support.servers.catalog import Server, answers

_SETTINGS = """
[couchdb]
single_node = true
database_dir = {folder}
view_index_dir = {folder}
[cluster]
q = 1
[chttpd]
bind_address = 127.0.0.1
port = {port}
[log]
level = warning
[admins]
test = secret
"""


def _command(run):
    etc, arguments, settings = run.prefix / "lib/couchdb/etc", run.folder / "vm.args", run.folder / "local.ini"
    # Without a node name, Erlang opens no further ports. Its idle schedulers must not spin on a small machine.
    lines = [line for line in (etc / "vm.args").read_text().splitlines() if not line.startswith(("-name", "-kernel"))]
    arguments.write_text("\n".join([*lines, "+sbwt none", "+sbwtdcpu none", "+sbwtdio none", ""]))
    settings.write_text(_SETTINGS.format(folder=run.folder, port=run.port))
    variables = [f"COUCHDB_ARGS_FILE={arguments}", f"COUCHDB_INI_FILES={etc / 'default.ini'} {settings}"]
    return ["env", f"HOME={run.folder}", *variables, run.prefix / "bin/couchdb"]


SERVER = Server(
    "CouchDB 3.3", "real server", _command, program="bin/couchdb", conda=["couchdb=3.3.1"], is_ready=answers("/_up")
)
