import pytest

from adapters import harness, limits
from celeriac._core.model.errors import BackendMisconfigured

# The published key of the emulator's development account.
KEY = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw=="


def settings(place):
    account = f"DefaultEndpointsProtocol=http;AccountName=devstoreaccount1;Test={place.name}"
    return {
        "result_backend": f"azureblockblob://{account};BlobEndpoint=http://127.0.0.1:{place.port}/devstoreaccount1"
        f";AccountKey={KEY};EndpointSuffix=core.windows.net",
        "azureblockblob_container_name": place.name,
        "azureblockblob_base_path": "results/",
    }


SYSTEM = harness.System(
    "Azure Block Blob",
    "store",
    settings,
    server="azurite",
    driver="azure.storage.blob",
    skips=limits.EXPIRES_BY_CLEANUP,
)
globals().update(harness.tests_of(SYSTEM))


def test_a_wrong_key_gives_a_typed_error_that_does_not_show_it(tmp_path):
    given = SYSTEM.fresh(tmp_path)
    with pytest.raises(BackendMisconfigured) as caught:
        SYSTEM.adapter({**given, "result_backend": given["result_backend"].replace("Eby8", "AAAA")}).open()
    assert KEY[4:20] not in str(caught.value)
