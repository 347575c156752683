"""The real client on its makers' mock.

The mock listens on all interfaces. So this file runs itself again, in a network namespace that has only loopback.
"""

import os
import shutil
import subprocess
import sys
from contextlib import closing

import pytest

from adapters import harness
from celeriac._core.model.errors import BackendMisconfigured, BackendUnavailable
from celeriac_conformance.base import held_resources
from support.forking import in_child

_INSIDE = "CELERIAC_TEST_ONLY_LOOPBACK"
# With process ids of its own, nothing in the namespace outlives it.
_UNSHARE = ["unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--fork", "--kill-child"]
_ISOLATED = [*_UNSHARE, "sh", "-ec", 'ip link set lo up; "$@"', "sh"]
_SUITE_TIMEOUT_S = 280


def settings(place):
    return {
        "result_backend": f"couchbase://Administrator:password@127.0.0.1:{place.port}/default",
        "result_backend_transport_options": {"global_keyprefix": place.name},
    }


SYSTEM = harness.System(
    "Couchbase",
    "store",
    settings,
    server="gocaves",
    driver="couchbase",
    no_celery="its environment has no Couchbase client",
)


class Connections:
    def test_the_first_writes_of_many_connections_succeed(self, tmp_path):
        given = SYSTEM.fresh(tmp_path)
        for _ in range(200):
            with closing(SYSTEM.adapter(given)) as store:
                store.open()
                for key in "abc":
                    store.kv.set(key, b"1", None)
                assert [*store.kv.get_many(["a", "b", "c"])] == [b"1"] * 3

    def test_a_wrong_password_is_a_configuration_error_and_leaves_no_thread(self, tmp_path):
        given = SYSTEM.fresh(tmp_path)
        given["result_backend"] = given["result_backend"].replace(":password@", ":wrong@")
        _, threads = held_resources()
        with pytest.raises(BackendMisconfigured):
            SYSTEM.adapter(given).open()
        assert held_resources()[1] <= threads

    def test_a_request_that_comes_after_closing_is_refused_by_the_adapter(self, tmp_path):
        with closing(SYSTEM.adapter(SYSTEM.fresh(tmp_path))) as store:
            store.open()
        with pytest.raises(BackendUnavailable, match="was closed"):
            store._get("a")

    def test_a_forked_process_connects_anew_and_leaves_the_parents_client_alone(self, tmp_path):
        with closing(SYSTEM.adapter(SYSTEM.fresh(tmp_path))) as store:
            store.open()
            store.kv.set("a", b"1", None)
            assert in_child(lambda: (*store.kv.get_many(["a"]), store.close())) == "(b'1', None)"
            assert [*store.kv.get_many(["a"])] == [b"1"]


SUITES = {**harness.tests_of(SYSTEM), "TestConnections": type("TestConnections", (Connections,), {})}

if os.environ.get(_INSIDE):
    globals().update(SUITES)


@pytest.mark.parametrize("suite", SUITES)
def test_a_suite_passes_in_a_namespace(suite, tmp_path, capsys):
    SYSTEM.require()
    if shutil.which("unshare") is None:
        pytest.skip("the mock needs a network namespace, and unshare is not installed")
    trial = subprocess.run([*_ISOLATED, "true"], capture_output=True, text=True, timeout=_SUITE_TIMEOUT_S, check=False)
    if trial.returncode:
        pytest.skip(f"the mock needs a network namespace, which cannot be made: {trial.stderr.strip()}")
    tests = [sys.executable, "-m", "pytest", "-q", "-m", "", f"--basetemp={tmp_path}/inside", f"{__file__}::{suite}"]
    environment = os.environ | {_INSIDE: "1"}
    done = subprocess.run(
        [*_ISOLATED, *tests], env=environment, capture_output=True, text=True, timeout=_SUITE_TIMEOUT_S, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    with capsys.disabled():  # it has the reasons for skips
        print(done.stdout)


def test_a_bucket_name_that_no_server_accepts_is_refused_without_connecting():
    pytest.importorskip(SYSTEM.driver)
    with pytest.raises(BackendMisconfigured, match="ASCII"):
        SYSTEM.adapter({"result_backend": "couchbase://user:secret@host/a=b"})


def test_a_prefix_that_leaves_too_little_of_a_key_is_refused_without_connecting():
    pytest.importorskip(SYSTEM.driver)
    options = {"global_keyprefix": "p" * 50}
    with pytest.raises(BackendMisconfigured, match="global_keyprefix"):
        SYSTEM.adapter({"result_backend": "couchbase://user:secret@host", "result_backend_transport_options": options})
