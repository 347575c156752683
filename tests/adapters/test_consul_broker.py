from dataclasses import replace
from urllib.request import Request, urlopen

import pytest

from adapters import harness
from celeriac.adapters.base.errors import StoreMisconfigured


def settings(place):
    return {"broker_url": f"consul://127.0.0.1:{place.port}", "broker_transport_options": {"key_prefix": place.name}}


def delete_celerys_keys(place):
    urlopen(Request(f"http://127.0.0.1:{place.port}/v1/kv/kombu/?recurse", method="DELETE")).close()


SYSTEM = harness.System("Consul", "broker", settings, server="consul", driver="httpx")
globals().update(harness.tests_of(SYSTEM))

# Celery's prefix is fixed, so these tests share it.
AS_CELERY = replace(
    SYSTEM, settings=lambda place: {"broker_url": settings(place)["broker_url"]}, prepare=delete_celerys_keys
)
TestEndToEnd = harness.tests_of(AS_CELERY)["TestEndToEnd"]


def test_a_wrong_token_is_a_configuration_error_that_hides_it(tmp_path):
    url = SYSTEM.fresh(tmp_path)["broker_url"].replace("//", "//:hunter2@")
    with pytest.raises(StoreMisconfigured, match="ACL not found") as caught:
        SYSTEM.adapter({"broker_url": url}).open()
    assert "hunter2" not in str(caught.value)
