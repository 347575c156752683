import pytest

from adapters import harness
from celeriac._core.model.message import Message
from celeriac.adapters.base.errors import StoreMisconfigured
from support.servers.ports import free_port


def settings(place):
    return {"broker_url": f"zookeeper://127.0.0.1:{place.port}/{place.name}"}


SYSTEM = harness.System(
    "ZooKeeper",
    "broker",
    settings,
    server="zookeeper",
    driver="kazoo",
    skips={"TestBus": "the bus is in the state store, and is tested with the file system broker"},
)
globals().update(harness.tests_of(SYSTEM))


def test_the_nodes_of_a_user_are_closed_to_a_wrong_password_and_a_dead_server_is_passed_over(tmp_path):
    url = SYSTEM.fresh(tmp_path)["broker_url"]
    owner = SYSTEM.adapter({"broker_url": f"{url.replace('//', '//ann:right@')};zookeeper://127.0.0.1:{free_port()}"})
    owner.open()
    owner.publish([Message("a", "t", "q", b"{}", b"[]")])
    with pytest.raises(StoreMisconfigured, match="NoAuth") as caught:
        SYSTEM.adapter({"broker_url": url.replace("//", "//ann:hunter2@")}).open()
    assert "hunter2" not in str(caught.value)
    assert [each.message.id for each in owner.take(["q"], 1, 0)] == ["a"]
    owner.close()
