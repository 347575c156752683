import importlib
import warnings

from adapters import harness


def settings(place):
    return {
        "result_backend": "cassandra://",
        "cassandra_servers": ["127.0.0.1"],
        "cassandra_port": place.port,
        "cassandra_keyspace": "tasks",
        "cassandra_table": place.name,
    }


SYSTEM = harness.System("Cassandra", "store", settings, server="cassandra", driver="cassandra")
globals().update(harness.tests_of(SYSTEM))

if SYSTEM.has_driver():
    with warnings.catch_warnings():  # the driver imports eventlet if it is installed, which warns
        warnings.simplefilter("ignore")
        importlib.import_module("cassandra.cluster")
