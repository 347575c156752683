import json
from urllib.request import urlopen

import pytest

from adapters import harness, limits
from celeriac.adapters.base.errors import StoreMisconfigured


def settings(place):
    # Creating an index is slow, so the tests share one.
    return {
        "result_backend": f"elasticsearch://127.0.0.1:{place.port}/results",
        "result_backend_transport_options": {"global_keyprefix": place.name},
    }


SYSTEM = harness.System(
    "Elasticsearch, OpenSearch",
    "store",
    settings,
    server="opensearch",
    driver="elastic_transport",
    skips=limits.EXPIRES_BY_CLEANUP,
    tested_on="real servers (Elasticsearch 8.19, OpenSearch 3.5)",
)
globals().update(harness.tests_of(SYSTEM))


def own_index(tmp_path, **more):
    """Return the settings for an index that does not exist yet."""
    found = SYSTEM.fresh(tmp_path)
    name = found["result_backend_transport_options"]["global_keyprefix"]
    return {"result_backend": f"{found['result_backend']}-{name}", **more}


def test_results_as_objects_can_be_searched_and_are_exchanged_with_celery(tmp_path):
    given = own_index(tmp_path, elasticsearch_save_meta_as_text=False)
    with globals()["TestEndToEnd"]().stage(tmp_path, **given, result_backend_transport_options={}) as stage:
        theirs = stage.task("add", [1], ["é"]).delay()
        celery = stage.begin("celery")
        assert theirs.get(harness.WAIT_S) == [1, "é"]
        celery.kill_all()
        stage.begin()
        ours = [stage.task("add", *pair).delay() for pair in ((0, 0), ("é", "a"), ([{}], []))]
        assert [each.get(harness.WAIT_S) for each in ours] == [0, "éa", [{}]]
        assert stage.celery(f"[app.AsyncResult(each).result for each in {[each.id for each in ours]}]") == [
            0,
            "éa",
            [{}],
        ]
    index = given["result_backend"].replace("elasticsearch:", "http:")
    urlopen(f"{index}/_refresh").close()
    with urlopen(f"{index}/_count?q=result.status:SUCCESS") as answer:
        assert json.load(answer)["count"] == 4


def test_an_invalid_index_name_is_a_configuration_error(tmp_path):
    url = SYSTEM.fresh(tmp_path)["result_backend"].replace("results", "Results")
    with pytest.raises(StoreMisconfigured, match="lowercase"):
        SYSTEM.adapter({"result_backend": url}).open()


def test_a_document_type_after_the_index_is_ignored():
    pytest.importorskip(SYSTEM.driver)
    first, second = (SYSTEM.adapter({"result_backend": f"elasticsearch://host/index{end}"}) for end in ("", "/type"))
    assert first.facts.store_id == second.facts.store_id == "http://host:9200/index/"
