"""A sample of the generated programs of `support.bystanders`, with a real worker on each main broker."""

from __future__ import annotations

from contextlib import closing

import pytest

from support.apps.bystander_jobs import Recorder, make_app
from support.bystanders.checks import Comparison
from support.bystanders.programs import ACTS, ENDING_ACTS, draw_act, draw_program
from support.bystanders.worlds import RealWorld, SandboxPlayer
from support.databases import new_url
from support.paths import APPS
from support.proof_size import sized
from support.workers import Site

pytestmark = pytest.mark.slow

_CANDIDATES = 4
_IN_CI = [("redis", 319, "terminate")]
_IN_PROOF = [
    pytest.param(broker, first_seed + number, ACTS[number % len(ACTS)], marks=pytest.mark.proof)
    for broker, first_seed in (("redis", 100), ("postgres", 200), ("rabbit", 300))
    for number in range(sized(24))
]


@pytest.fixture
def site(broker, request, tmp_path):
    url = new_url(request, broker, tmp_path) if broker == "postgres" else request.getfixturevalue(f"{broker}_url")
    backend = request.getfixturevalue("redis_url") if broker == "rabbit" else url
    client = make_app(Recorder(), url, backend)
    with closing(Site(tmp_path, APPS / "bystander_jobs.py", url, backend, client=client)) as site:
        yield site


@pytest.mark.never_rerun
@pytest.mark.parametrize(("broker", "seed", "act_name"), [*_IN_CI, *_IN_PROOF])
def test_an_act_reaches_its_target_and_no_bystander(site, broker, seed, act_name):
    program = draw_program(seed, site.app.tasks)
    is_unsupported = (broker, act_name) == ("rabbit", "delete")  # RabbitMQ cannot delete single messages
    if is_unsupported or draw_act(seed, act_name, program) is None:
        act_name = "revoke"
    player = SandboxPlayer(site.url)
    with player.app:
        undisturbed = player.play(program)
        acts = [draw_act(seed + number, act_name, program) for number in range(_CANDIDATES)]
        # Many acts come when their target has ended. Real plays are few, so each takes the act that prevents most work.
        act = min(acts, key=lambda act: len(player.play(program, act).notes)) if act_name in ENDING_ACTS else acts[0]
    comparison = Comparison(program, act, RealWorld(site, program, act).play(), undisturbed)
    assert not comparison.problems(), comparison.report()
