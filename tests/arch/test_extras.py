"""Every bundle name of Celery's documentation is an extra of both distributions."""

import re

import pytest

from celeriac.adapters.table import BACKENDS, BROKERS
from support.paths import ROOT

tomllib = pytest.importorskip("tomllib")

BUNDLES = """
arangodb auth azureblockblob beanstalk brotli cassandra confluentkafka consul cosmosdbsql couchbase couchdb django
dynamodb elasticsearch eventlet gcpubsub gcs gevent librabbitmq lzma memcache mongodb msgpack pydantic pymemcache pyro
pytest redis riak s3 slmq solar sqlalchemy sqs tblib threads yaml zeromq zookeeper zstd
"""


def extras(folder):
    return tomllib.loads((folder / "pyproject.toml").read_text())["project"]["optional-dependencies"]


def test_every_bundle_and_every_extra_that_an_adapter_names_exists():
    named = {extra for row in (*BROKERS, *BACKENDS) for extra in row.extra.split(",") if extra}
    assert {*BUNDLES.split(), *named} - set(extras(ROOT)) == set()


def test_the_shim_forwards_every_bundle_except_those_that_applications_pin():
    shim = extras(ROOT / "shim")
    own = {name: shim.get(name) for name in BUNDLES.split() if f"celeriac[{name}]" not in shim.get(name, ())}
    assert own == {
        "django": ["django"],
        "eventlet": ["eventlet"],
        "gevent": ["gevent"],
        "sqlalchemy": ["sqlalchemy>=1.4"],
    }


def test_extras_refer_only_to_extras_that_exist():
    text = str([extras(ROOT), extras(ROOT / "shim")])
    used = {name for names in re.findall(r"celeriac\[(.*?)\]", text) for name in names.split(",")}
    assert used - set(extras(ROOT)) == set()


def test_the_shim_works_with_rabbitmq_without_an_extra():
    hooks = tomllib.loads((ROOT / "shim/pyproject.toml").read_text())["tool"]["hatch"]["metadata"]["hooks"]
    assert set(extras(ROOT)["amqp"]) <= set(hooks["custom"]["dependencies"])
