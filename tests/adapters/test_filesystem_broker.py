import pytest

from adapters import harness

pytestmark = [pytest.mark.slow, pytest.mark.proof_methods("random_histories")]


def settings(place):
    folders = dict.fromkeys(("data_folder_in", "data_folder_out"), str(place.folder))
    return {"broker_url": "filesystem://", "broker_transport_options": folders}


SYSTEM = harness.System("File system", "broker", settings)
globals().update(harness.tests_of(SYSTEM))
