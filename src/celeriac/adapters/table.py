"""The table of built-in brokers and result backends. A new adapter is one module and one row here."""

from __future__ import annotations

from typing import NamedTuple


class Adapter(NamedTuple):
    """A built-in broker or result backend, described without importing it."""

    name: str
    """The technology. A broker and a backend of the same technology have the same name."""
    schemes: tuple[str, ...]
    """The URL schemes. ``db+*`` matches every scheme that starts with ``db+``."""
    path: str
    """The class, as ``module:Class`` below `celeriac.adapters`. It is called with the URL and the options."""
    extra: str = ""
    """The package extra that installs the driver."""
    settings: tuple[str, ...] = ()
    """Settings that are passed as options of the same name, unless they are None."""
    keeps_results: bool = False
    """Whether the broker's URL is also the default result backend."""


REDIS_SCHEMES = ("redis", "rediss", "valkey", "valkeys", "redis+socket", "socket", "unix", "sentinel")
AMQP_SCHEMES = ("amqp", "amqps", "pyamqp", "librabbitmq")
_KAFKA_SCHEMES = ("confluentkafka", "kafka")
_ZEROMQ_SCHEMES = ("zeromq", "zmq", "zmq+tcp")

_AMQP_SETTINGS = (
    "event_exchange", "event_queue_prefix", "event_queue_expires", "event_queue_ttl", "control_queue_expires",
    "control_queue_ttl",
)  # fmt: skip

SQL_SCHEMES = (
    "postgresql", "postgresql+*", "postgres", "mysql", "mysql+*", "mariadb", "mariadb+*", "sqla+*", "sqlalchemy+*",
    "sqlite+aiosqlite",
)  # fmt: skip
SQL_EXTRAS = {"postgresql": "postgresql", "postgres": "postgresql", "mysql": "mysql", "mariadb": "mysql"}
"""The extras that install a driver as well as SQLAlchemy, by the database's name in a scheme."""
_SQL_SETTINGS = (
    "database_url", "database_engine_options", "database_engine_callback", "database_table_names",
    "database_table_schemas",
)  # fmt: skip
_CONSUL_SCHEMES = ("consul", "consul+http", "consul+https")
_COUCHDB_SCHEMES = ("couchdb", "couchdb+http", "couchdb+https")

_LANE_SETTINGS = ("task_default_priority",)

BROKERS: tuple[Adapter, ...] = (
    Adapter("amqp", AMQP_SCHEMES, "amqp.broker:AmqpBroker", "amqp", _AMQP_SETTINGS),
    Adapter(
        "azurestoragequeues", ("azurestoragequeues",), "extra.azure_queues:AzureQueuesBroker", "azurestoragequeues"
    ),
    Adapter("consul", _CONSUL_SCHEMES, "extra.consul.broker:ConsulBroker", "consul"),
    Adapter("couchdb", _COUCHDB_SCHEMES, "extra.couchdb.broker:CouchBroker", "couchdb"),
    Adapter("django", ("django",), "sql.django:DjangoBroker", "django,sqlalchemy", _LANE_SETTINGS, keeps_results=True),
    Adapter("filesystem", ("filesystem",), "extra.filesystem.broker:FileBroker"),
    Adapter("gcpubsub", ("gcpubsub",), "extra.pubsub:PubSubBroker", "gcpubsub"),
    Adapter("ironmq", ("ironmq",), "extra.ironmq:IronMqBroker", "ironmq"),
    Adapter("kafka", _KAFKA_SCHEMES, "extra.kafka.broker:KafkaBroker", "confluentkafka"),
    Adapter("memory", ("memory",), "memory.broker:MemoryBroker", settings=_LANE_SETTINGS, keeps_results=True),
    Adapter("mongodb", ("mongodb", "mongodb+srv"), "extra.mongodb.broker:MongoBroker", "mongodb"),
    Adapter("pyro", ("pyro",), "extra.remote.pyro:PyroBroker", "pyro", keeps_results=True),
    Adapter("qpid", ("qpid",), "extra.qpid:QpidBroker", "qpid"),
    Adapter("redis", REDIS_SCHEMES, "redis.broker:RedisBroker", "redis", _LANE_SETTINGS, keeps_results=True),
    Adapter("slmq", ("slmq",), "extra.slmq:SlmqBroker", "slmq"),
    Adapter("sql", SQL_SCHEMES, "sql.broker:SqlBroker", "sqlalchemy", _LANE_SETTINGS, keeps_results=True),
    Adapter("sqlite", ("sqlite",), "sqlite.broker:SqliteBroker", settings=_LANE_SETTINGS, keeps_results=True),
    Adapter("sqs", ("sqs",), "extra.sqs:SqsBroker", "sqs"),
    Adapter("stomp", ("stomp", "stomp+ssl"), "extra.stomp:StompBroker", "stomp"),
    Adapter("zeromq", _ZEROMQ_SCHEMES, "extra.remote.zeromq:ZeromqBroker", "zeromq", keeps_results=True),
    Adapter("zookeeper", ("zookeeper",), "extra.zookeeper:ZooKeeperBroker", "zookeeper"),
)
"""The built-in brokers, sorted by name."""

_AZUREBLOCKBLOB_SETTINGS = (
    "azureblockblob_base_path", "azureblockblob_connection_timeout", "azureblockblob_container_name",
    "azureblockblob_read_timeout", "azureblockblob_retry_increment_base", "azureblockblob_retry_initial_backoff_sec",
    "azureblockblob_retry_max_attempts",
)  # fmt: skip
_CASSANDRA_SETTINGS = (
    "cassandra_auth_kwargs", "cassandra_auth_provider", "cassandra_entry_ttl", "cassandra_keyspace",
    "cassandra_options", "cassandra_port", "cassandra_read_consistency", "cassandra_servers", "cassandra_table",
    "cassandra_write_consistency", "cassandra_secure_bundle_path",
)  # fmt: skip
_COSMOSDB_SETTINGS = (
    "cosmosdbsql_collection_name", "cosmosdbsql_consistency_level", "cosmosdbsql_database_name",
    "cosmosdbsql_max_retry_attempts", "cosmosdbsql_max_retry_wait_time",
)  # fmt: skip
_ELASTICSEARCH_SCHEMES = (
    "elasticsearch", "elasticsearch+http", "elasticsearch+https", "opensearch", "opensearch+http", "opensearch+https",
)  # fmt: skip
_ELASTICSEARCH_SETTINGS = (
    "elasticsearch_max_retries", "elasticsearch_retry_on_timeout", "elasticsearch_save_meta_as_text",
    "elasticsearch_timeout",
)  # fmt: skip
_GCS_SETTINGS = (
    "gcs_base_path", "gcs_bucket", "gcs_project", "gcs_ttl",
)  # fmt: skip
_S3_SETTINGS = (
    "s3_access_key_id", "s3_base_path", "s3_bucket", "s3_endpoint_url", "s3_region", "s3_secret_access_key",
)  # fmt: skip

BACKENDS: tuple[Adapter, ...] = (
    # The name differs from that of the broker "amqp". The two share no transactions, and this backend must not hold the
    # broker's state.
    Adapter("amqp-results", AMQP_SCHEMES, "amqp.backend:AmqpBackend", "amqp"),
    Adapter("arangodb", ("arangodb",), "extra.arangodb:ArangoBackend", "arangodb", ("arangodb_backend_settings",)),
    Adapter(
        "azureblockblob",
        ("azureblockblob",),
        "extra.azure_blob:AzureBlobBackend",
        "azureblockblob",
        _AZUREBLOCKBLOB_SETTINGS,
    ),
    Adapter("cassandra", ("cassandra",), "extra.cassandra:CassandraBackend", "cassandra", _CASSANDRA_SETTINGS),
    Adapter("consul", _CONSUL_SCHEMES, "extra.consul.backend:ConsulBackend", "consul"),
    Adapter("cosmosdb", ("cosmosdbsql",), "extra.cosmosdb:CosmosBackend", "cosmosdbsql", _COSMOSDB_SETTINGS),
    Adapter(
        "couchbase", ("couchbase",), "extra.couchbase:CouchbaseBackend", "couchbase", ("couchbase_backend_settings",)
    ),
    Adapter("couchdb", _COUCHDB_SCHEMES, "extra.couchdb.backend:CouchBackend", "couchdb"),
    Adapter("django", ("django",), "sql.django:DjangoBackend", "django,sqlalchemy"),
    Adapter("django-cache", ("django-cache",), "extra.django_cache:DjangoCacheBackend", "django", ("cache_backend",)),
    Adapter("dynamodb", ("dynamodb",), "extra.dynamodb:DynamoBackend", "dynamodb", ("dynamodb_endpoint_url",)),
    Adapter(
        "elasticsearch",
        _ELASTICSEARCH_SCHEMES,
        "extra.elasticsearch:ElasticsearchBackend",
        "elasticsearch",
        _ELASTICSEARCH_SETTINGS,
    ),
    Adapter("file", ("file",), "extra.filesystem.backend:FileBackend"),
    Adapter("gcs", ("gs",), "extra.gcs:GcsBackend", "gcs", _GCS_SETTINGS),
    Adapter("ironcache", ("ironcache",), "extra.ironcache:IronCacheBackend", "ironcache"),
    Adapter(
        "memcached",
        ("cache+memcached", "cache+memcache", "cache+pymemcache", "cache+pylibmc"),
        "extra.memcached:MemcachedBackend",
        "pymemcache",
        ("cache_backend_options",),
    ),
    Adapter("memory", ("memory", "cache+memory"), "memory.backend:MemoryBackend"),
    Adapter(
        "mongodb",
        ("mongodb", "mongodb+srv"),
        "extra.mongodb.backend:MongoBackend",
        "mongodb",
        ("mongodb_backend_settings",),
    ),
    Adapter("pyro", ("pyro",), "extra.remote.pyro:PyroBackend", "pyro"),
    Adapter("redis", REDIS_SCHEMES, "redis.backend:RedisBackend", "redis"),
    Adapter("riak", ("riak",), "extra.riak:RiakBackend", "riak"),
    Adapter("rpc", ("rpc",), "amqp.rpc.backend:RpcBackend", "amqp"),
    Adapter("s3", ("s3",), "extra.s3:S3Backend", "s3", _S3_SETTINGS),
    Adapter(
        "sql",
        ("db", "db+*", "database", "database+*", *SQL_SCHEMES),
        "sql.backend:SqlBackend",
        "sqlalchemy",
        _SQL_SETTINGS,
    ),
    Adapter("sqlite", ("sqlite",), "sqlite.backend:SqliteBackend"),
    Adapter("tyrant", ("tyrant",), "extra.tyrant:TyrantBackend", "tyrant"),
    Adapter("zeromq", _ZEROMQ_SCHEMES, "extra.remote.zeromq:ZeromqBackend", "zeromq"),
)
"""The built-in result backends, sorted by name."""

DRIVER_IMPORTS = {"django": "sql.django:import_django_driver", "redis": "", "sql": "sql.database:import_driver"}
"""By name, the adapters that a worker imports before it forks, each with a function that imports the driver for a URL.

Their import opens no connection and starts no thread. An adapter without a function imports its driver itself.
"""

_NOT_BUILT_IN = Adapter("", (), "")


def broker_row(url: object) -> Adapter:
    """Return the row for a broker URL, or a row with an empty name and the defaults if it is not built in."""
    return find_row(BROKERS, url)


def backend_row(url: object) -> Adapter:
    """Return the row for a result backend URL, or a row with an empty name and the defaults if it is not built in."""
    return find_row(BACKENDS, url)


def find_row(rows: tuple[Adapter, ...], url: object) -> Adapter:
    """Return the row that has the scheme of `url`. An exact match takes precedence over a pattern."""
    scheme = url.partition(":")[0].lower() if isinstance(url, str) else ""
    for wanted in (scheme, scheme.partition("+")[0] + "+*" if "+" in scheme else None):
        for row in rows:
            if wanted in row.schemes:
                return row
    return _NOT_BUILT_IN
