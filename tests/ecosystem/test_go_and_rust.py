"""The clients for Go and Rust, each as sender and as worker. The programs are those of the guide."""

import re
import subprocess
from contextlib import contextmanager

import pytest

from celeriac import Celeriac
from ecosystem.conftest import PROJECTS, build_go, build_rust
from ecosystem.test_clients import PROGRAMS
from support.projects import SampleProject
from support.waiting import SCALE

pytestmark = pytest.mark.timeout(600 * SCALE)  # the first test of each language compiles its client

_CRATES = ("celery@=0.5.5", "serde", "tokio", "--features=serde/derive,tokio/macros,tokio/rt-multi-thread")
_RUST_CALL = "add::new(2, 3)"
_GO_APP = "celery.WithBroker(broker)"


def build(language, edits):
    source = PROGRAMS["main.go" if language == "go" else "main.rs"]
    for old, new in edits:
        assert old in source
        source = source.replace(old, new)
    if language == "go":
        return build_go("go", source, "github.com/marselester/gopher-celery@v1.0.0")
    return build_rust("rust", source, *_CRATES)


@pytest.fixture
def running(request, tmp_path, redis_url):
    """Return a context manager that runs a worker of ours beside a program of the guide, and yields the site."""

    @contextmanager
    def run(language, broker, *edits):
        program = build(language, edits)
        url = request.getfixturevalue("rabbit_url") if broker == "rabbitmq" else redis_url
        variables = {"CELERY_BROKER_URL": url, "CELERY_RESULT_BACKEND": redis_url}
        with SampleProject(PROJECTS / "clients", tmp_path, None, variables) as site:
            site.app.close()
            site.app = Celeriac(broker=url, backend=redis_url, set_as_current=False)
            site.start_worker("tasks")
            site.wait_for(lambda: " ready" in site.log("worker"))
            with (tmp_path / "program.log").open("wb") as log:
                site.processes["program"] = subprocess.Popen(
                    [program], env=site.environment, stdout=log, stderr=log, start_new_session=True
                )
            yield site

    return run


def result_of(site, task):
    """Wait until our worker has run the task that the program sends, and return its result."""
    found = site.wait_for(lambda: re.search(rf"tasks\.{task}\[(\S+)\] succeeded", site.log("worker")))
    return site.value(found[1])


def printed(site, lines):
    site.wait_for(lambda: len(site.log("program").split()) >= lines)
    return sorted(map(int, site.log("program").split()))


PAIRS = [("go", "redis"), ("rust", "redis"), ("rust", "rabbitmq")]


@pytest.mark.parametrize(("language", "broker"), PAIRS)
def test_a_program_sends_a_task_and_runs_those_that_python_sends(running, language, broker):
    calls = [
        ([6], {"y": 7}, {}),
        ([1, 1], {}, {}),
        ([], {"x": 1, "y": 2}, {}),
        ([1, 3], {}, {"countdown": 0.5}),
        ([1, 4], {}, {"expires": 600}),
        ([1, 5], {}, {"time_limit": 60, "soft_time_limit": 30}),
        ([1, 6], {}, {"ignore_result": True, "headers": {"own": "header"}}),
    ]
    with running(language, broker) as site:
        assert result_of(site, "add") == 5
        for args, kwargs, options in calls:
            site.app.send_task(f"{language}.multiply", args, kwargs, queue=language, **options)
        assert printed(site, len(calls)) == [1, 2, 3, 4, 5, 6, 42]


def test_go_sends_protocol_1(running):
    with running("go", "redis", (_GO_APP, f"{_GO_APP}, celery.WithTaskProtocol(1)")) as site:
        assert result_of(site, "add") == 5


def test_a_worker_in_go_ignores_a_countdown(running):
    with running("go", "redis") as site:
        site.app.send_task("go.multiply", [6, 7], queue="go", countdown=3600)
        assert printed(site, 1) == [42]


@pytest.mark.parametrize("broker", ["redis", "rabbitmq"])
def test_rust_sends_options_and_its_worker_skips_the_steps_of_workflows(running, broker):
    options = ".with_countdown(1).with_expires_in(600).with_time_limit(10).with_hard_time_limit(60)"
    edits = (_RUST_CALL, _RUST_CALL + options), ('"tasks.add"', '"tasks.limits"')
    with running("rust", broker, *edits) as site:
        assert result_of(site, "limits") == {"hard_s": 60, "soft_s": 10, "has_eta": True, "expires": True}
        first, second, plain = (site.app.signature("rust.multiply", [1, y], queue="rust") for y in (1, 2, 3))
        (first | second).delay()
        first.apply_async(link=second)
        plain.apply_async(countdown=1)
        assert printed(site, 1) == [3]
