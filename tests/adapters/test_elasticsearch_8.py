"""The suites on Elasticsearch itself, as a user who has rights only on the indexes of results."""

from contextlib import closing
from dataclasses import replace
from urllib.parse import quote

import pytest

from adapters import harness, test_elasticsearch
from celeriac._core.model.errors import BackendMisconfigured
from celeriac._core.model.message import Record
from support.servers.catalog.elasticsearch import PASSWORD

ESCAPED_PASSWORD = quote(PASSWORD, safe="")
WRITER = f"writer:{ESCAPED_PASSWORD}@"


def settings(place):
    given = test_elasticsearch.settings(place)
    return {**given, "result_backend": given["result_backend"].replace("://", f"://{WRITER}")}


ON_ELASTICSEARCH = replace(test_elasticsearch.SYSTEM, settings=settings, server="elasticsearch")
globals().update(harness.tests_of(ON_ELASTICSEARCH))


def store_with(given, old, new):
    """Return an unopened store in whose URL one part is replaced."""
    return ON_ELASTICSEARCH.adapter({**given, "result_backend": given["result_backend"].replace(old, new)})


@pytest.mark.parametrize("login", ["", "writer:wrong-password@", f"stranger:{ESCAPED_PASSWORD}@"])
def test_a_refused_login_is_a_configuration_error_without_the_password(login, tmp_path):
    with pytest.raises(BackendMisconfigured, match="status 401") as raised:
        store_with(ON_ELASTICSEARCH.fresh(tmp_path), WRITER, login).open()
    for secret in ("wrong-password", PASSWORD, ESCAPED_PASSWORD):
        assert secret not in str(raised.value)


def test_an_index_without_rights_is_a_configuration_error(tmp_path):
    with pytest.raises(BackendMisconfigured, match="status 403"):
        store_with(ON_ELASTICSEARCH.fresh(tmp_path), "/results", "/other").open()


def test_a_user_who_may_only_read_gets_results_and_cannot_write(tmp_path):
    given = ON_ELASTICSEARCH.fresh(tmp_path)
    given["result_backend"] += "-read"
    with closing(ON_ELASTICSEARCH.adapter(given)) as writer, closing(store_with(given, "writer:", "reader:")) as reader:
        reader.open()  # before the index exists
        assert reader.read(["a"]) == [None]
        writer.open()
        writer.write([Record("a", "SUCCESS", b"1")])
        assert reader.read(["a"])[0].payload == b"1"
        with pytest.raises(BackendMisconfigured, match="status 403"):
            reader.write([Record("b", "SUCCESS", b"2")])
