"""Credentials that a cloud's metadata service hands out late. That service is a stand-in on loopback."""

import json
import os
import subprocess
import sys
from contextlib import closing
from types import SimpleNamespace

import pytest

from adapters import harness, test_dynamodb, test_s3_conditions, test_sqs
from adapters.relays import Answer, serving
from celeriac._core.model.message import Message
from celeriac._core.model.stores.unknown_errors import is_unknown
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable
from support.waiting import eventually

KEYS = {"AccessKeyId": "key", "SecretAccessKey": "secret", "Token": "t", "Expiration": "2099-01-01T00:00:00Z"}


@pytest.fixture
def metadata(monkeypatch, tmp_path):
    """The service, to which all three libraries are directed. It answers only as Amazon's, and only if it `is_up`."""
    service = SimpleNamespace(is_up=False, refused=0, status=429)

    def handle(request):
        if not service.is_up:
            service.refused += 1
            return Answer(service.status, b"{}", {"Content-Type": "application/json"})
        return Answer(200, json.dumps(KEYS).encode() if request.path.endswith("/role") else b"role")

    for name in list(os.environ):
        if name.startswith(("AWS_", "GOOGLE_", "AZURE_", "IDENTITY_", "MSI_")) or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    with serving(handle) as port:
        service.address = f"127.0.0.1:{port}"
        variables = {
            "AWS_EC2_METADATA_SERVICE_ENDPOINT": f"http://{service.address}/",
            "AZURE_POD_IDENTITY_AUTHORITY_HOST": f"http://{service.address}",
            "GCE_METADATA_HOST": service.address,
            "GCE_METADATA_IP": service.address,
            "CLOUDSDK_CONFIG": str(tmp_path),
            **dict.fromkeys(("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "BOTO_CONFIG"), os.devnull),
        }
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        yield service


def without_keys(settings):
    kept = {name: value for name, value in settings.items() if "access_key" not in name}
    return json.loads(json.dumps(kept).replace("key:secret@", ""))


def assert_is_known_outage_and_misconfiguration(error):
    assert isinstance(error, StoreMisconfigured)
    assert isinstance(error, StoreUnavailable)
    assert not is_unknown(error)


@pytest.mark.parametrize(
    "system", [test_s3_conditions.ON_MOTO, test_dynamodb.SYSTEM, test_sqs.SYSTEM], ids=["s3", "dynamodb", "sqs"]
)
def test_a_store_of_amazon_opens_when_its_credentials_have_come(tmp_path, metadata, system):
    with closing(system.adapter(without_keys(system.fresh(tmp_path)))) as store:
        with pytest.raises(StoreMisconfigured, match="credentials") as caught:
            store.open()
        assert_is_known_outage_and_misconfiguration(caught.value)

        metadata.is_up = True
        store.open()


def test_a_send_to_a_predefined_queue_looks_for_credentials_again(tmp_path, metadata):
    given = test_sqs.SYSTEM.fresh(tmp_path)
    message = Message("a", "t", "q", b"{}", b"[]")
    with closing(test_sqs.SYSTEM.adapter(given)) as creator:
        creator.open()
        creator.publish([message])
        given["broker_transport_options"]["predefined_queues"] = {creator._name("q"): {"url": creator._url("q")}}

    with closing(test_sqs.SYSTEM.adapter(without_keys(given))) as broker:
        broker.open()
        with pytest.raises(StoreUnavailable, match="credentials") as caught:
            broker.publish([message])
        assert not caught.value.maybe_sent

        metadata.is_up = True
        broker.publish([message])


@pytest.mark.never_rerun
def test_a_task_whose_arguments_are_in_s3_waits_for_credentials(tmp_path, metadata):
    given = without_keys(test_s3_conditions.ON_MOTO.fresh(tmp_path))
    given |= {"result_backend": tmp_path.as_uri(), "task_blob_store": "s3://", "task_blob_bytes_min": 1000}
    with harness.staged(tmp_path, broker_url=f"sqlite:///{tmp_path}/tasks.db", state_backend=None, **given) as stage:
        metadata.is_up = True
        result = stage.task("total", list(range(1000))).delay()

        metadata.is_up = False
        stage.begin()
        eventually(lambda: "credentials" in next(tmp_path.glob("celeriac-*.log")).read_text(), 60)
        metadata.is_up = True
        assert result.get(harness.WAIT_S) == sum(range(1000))


OPEN = """
import sys
from celeriac import Celeriac
from celeriac._settings.adapters import make_backend, make_broker

app = Celeriac()
app.conf[sys.argv[1]] = sys.argv[2]
try:
    (make_broker if sys.argv[1] == "broker_url" else make_backend)(app.conf).open()
except Exception as exc:
    print(type(exc).__name__, exc)
"""


@pytest.mark.parametrize(
    ("driver", "setting", "url"),
    [
        ("google.cloud.storage", "result_backend", "gs://results?gcs_project=test"),
        ("google.pubsub_v1", "broker_url", "gcpubsub://projects/test"),
        ("azure.identity", "result_backend", "azureblockblob://ManagedIdentityCredential@https://127.0.0.1:1/a"),
        ("azure.identity", "broker_url", "azurestoragequeues://ManagedIdentityCredential@https://127.0.0.1:1/a"),
    ],
    ids=["gcs", "pubsub", "azure-blob", "azure-queues"],
)
def test_missing_credentials_of_google_and_azure_are_also_an_outage(metadata, monkeypatch, driver, setting, url):
    if not harness.System("", "store", dict, driver=driver).has_driver():
        pytest.skip(f"{driver} is not installed")
    metadata.status = 400  # Azure's library would repeat a throttled request for minutes
    monkeypatch.setenv("NO_GCE_CHECK", "true")  # on Google's machines, its library would go on to the real service

    # Google's library reads these variables when it is imported, so this needs a new interpreter.
    command = [sys.executable, "-c", OPEN, setting, url]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)
    assert done.stdout.startswith("CredentialsMissing "), done.stdout + done.stderr
