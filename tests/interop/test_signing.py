"""Signed messages, all four ways: who signs is trusted by workers of either package, and strangers are by none."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from interop.stage import BOTH, OURS, REDIS, THEIRS, MixedFleet, eventually
from interop.worlds import on

pytest.importorskip("cryptography", reason="signed messages need cryptography")

from support.signers import make_signer

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240), on(REDIS, BOTH), pytest.mark.proof_repeats]


@pytest.fixture
def signed_stage(make_stage: Callable[..., MixedFleet], tmp_path: Path) -> MixedFleet:
    signer = make_signer(tmp_path, "friend")
    stage = make_stage(**signer.settings(result_accept_content=["json"]))
    for worker in [stage.start(side) for side in (OURS, THEIRS)]:
        worker.ready()
    return stage


def test_messages_signed_by_either_side_run_on_either_side(signed_stage: MixedFleet) -> None:
    for sender in (OURS, THEIRS):
        for runner in (OURS, THEIRS):
            client = signed_stage.client(sender, runner)
            assert client.call("add", 2, 3) == 5, (sender, runner)
            # Sent again by the worker, which signs anew.
            assert client.call("flaky", 2) == 2, (sender, runner)
            assert client.play("chain")["value"] == 111, (sender, runner)
    client = signed_stage.client(THEIRS, OURS)
    client.send("noted", "plain", "unsigned", serializer="json")
    ours = signed_stage.workers[0]
    eventually(lambda: "accept_content" in ours.output(), what="the refusal is in the log")
    assert client.call("add", 1, 1) == 2
    assert signed_stage.notes("unsigned") == []
