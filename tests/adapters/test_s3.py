import functools
from contextlib import closing, suppress

import pytest

from adapters import harness, limits
from celeriac._core.model.errors import BackendMisconfigured


def settings(place):
    return {
        "result_backend": "s3://",
        "s3_endpoint_url": f"http://127.0.0.1:{place.port}",
        "s3_bucket": "results",
        "s3_base_path": f"{place.name}/",
        "s3_region": "us-east-1",
        "s3_access_key_id": "minioadmin",
        "s3_secret_access_key": "minioadmin",
    }


@functools.cache
def create_bucket(port):
    boto3 = pytest.importorskip("boto3")
    keys = {"aws_access_key_id": "minioadmin", "aws_secret_access_key": "minioadmin"}
    client = boto3.client("s3", endpoint_url=f"http://127.0.0.1:{port}", **keys)
    with closing(client), suppress(client.exceptions.BucketAlreadyOwnedByYou):
        client.create_bucket(Bucket="results")


SYSTEM = harness.System(
    "Amazon S3",
    "store",
    settings,
    server="minio",
    driver="boto3",
    prepare=lambda place: create_bucket(place.port),
    tested_on="compatible server (MinIO)",
    skips=limits.EXPIRES_BY_CLEANUP,
)
globals().update(harness.tests_of(SYSTEM))


@pytest.mark.parametrize("name", ["s3_secret_access_key", "s3_access_key_id", "s3_bucket"])
def test_a_wrong_setting_gives_a_typed_error(tmp_path, name):
    with pytest.raises(BackendMisconfigured):
        SYSTEM.adapter({**SYSTEM.fresh(tmp_path), name: "wrong"}).open()


@pytest.mark.parametrize("has_bucket_in_url", [False, True])
def test_large_arguments_and_results_travel_through_s3_as_the_blob_store(tmp_path, has_bucket_in_url):
    given = SYSTEM.fresh(tmp_path)
    blobs = {**given, "result_backend": None, "task_blob_store": "s3://", "task_blob_bytes_min": 1000}
    if has_bucket_in_url:
        path = given["s3_base_path"].rstrip("/")
        blobs |= {"task_blob_store": f"s3://results/{path}", "s3_bucket": "other", "s3_base_path": "other/"}
    with harness.staged(tmp_path, broker_url=f"sqlite:///{tmp_path}/tasks.db", state_backend=None, **blobs) as stage:
        result = stage.task("add", "x" * 5000, "y").delay()
        stage.begin()
        assert result.get(harness.WAIT_S) == "x" * 5000 + "y"
    with closing(SYSTEM.adapter(given)) as store:
        store.open()
        assert len(list(store._keys(f"{given['s3_base_path']}celeriac-kv-celeriac-blob-"))) == 2
