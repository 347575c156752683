"""A result serializer that the user has registered, between Celery and Celeriac in both directions."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from interop.stage import OURS, REDIS, RPC, THEIRS, MixedFleet
from interop.worlds import Servers, on

pytestmark = [pytest.mark.slow, pytest.mark.proof_repeats]


@on(REDIS, in_full=RPC)
@pytest.mark.parametrize("serializer", ["tagged", pytest.param("wrapped", marks=pytest.mark.proof)])
def test_each_side_reads_results_and_chords_of_the_other(
    make_stage: Callable[..., MixedFleet], world: Servers, serializer: str
) -> None:
    stage = make_stage(result_serializer=serializer, result_accept_content=[serializer], task_track_started=True)
    for worker in [stage.start(side, "-c", "1") for side in (OURS, THEIRS)]:
        worker.ready()
    for reader, runner in ((OURS, THEIRS), (THEIRS, OURS)):
        client = stage.client(reader, runner)
        assert client.call("same", {"text": "ü", "n": 1}) == {"text": "ü", "n": 1}, reader
        ended = client.play("ending", task="fail", args=["builtins", "ValueError", ["why"]], options={})
        assert (ended["type"], ended["args"]) == ("ValueError", ["why"]), reader
        if world.name != RPC:
            # The worker that counts the last part reads the parts of both.
            assert client.play("chord_over", queues=[OURS, THEIRS], count=4) == 6, reader
            assert stage.client(runner, reader).play("restored_group", task_id=client.play("saved_group")) == [0, 2, 4]
