from contextlib import closing

import pytest

from adapters import harness
from celeriac import Celeriac
from celeriac.adapters.base.errors import StoreMisconfigured
from support.servers import catalog


def settings(place):
    return {"result_backend": f"mongodb://127.0.0.1:{place.port}/{place.name}"}


SYSTEM = harness.System("MongoDB", "store", settings, server="mongodb", driver="pymongo")
globals().update(harness.tests_of(SYSTEM))


def test_wrong_credentials_are_a_configuration_error_that_hides_the_password(tmp_path):
    url = SYSTEM.fresh(tmp_path)["result_backend"].replace("//", "//nobody:hunter2@")
    with pytest.raises(StoreMisconfigured, match="Authentication failed") as caught:
        SYSTEM.adapter({"result_backend": url}).open()
    assert "hunter2" not in str(caught.value)


def test_a_user_without_rights_on_the_state_store_can_still_explain_a_task(tmp_path):
    SYSTEM.require()
    pymongo = pytest.importorskip("pymongo")
    with catalog.private("mongodb", "--auth") as (_, port):
        with closing(pymongo.MongoClient("127.0.0.1", port)) as client:
            client.admin.command("createUser", "reader", pwd="secret", roles=[])

        with Celeriac("shop", broker=f"sqlite:///{tmp_path}/celeriac.db", set_as_current=False) as app:
            app.conf.state_backend = f"mongodb://reader:secret@127.0.0.1:{port}/state?authSource=admin"
            assert app.operations.tasks.why("never sent").kind == "not_found"
