"""What clients are told is true, and they are told in time."""

from __future__ import annotations

import random

import pytest

from support.scenarios import clients
from support.scenarios.stage import Stage, empty_stage, inspector, on_all_stores

pytestmark = [pytest.mark.slow, pytest.mark.never_rerun]

__all__ = ["empty_stage", "inspector"]


@pytest.mark.proof
@on_all_stores
def test_confirmed_messages_are_stored_whenever_the_client_dies(stage: Stage) -> None:
    clients.confirmed_is_stored(stage, clients=6, chance=random.Random(2))


@pytest.mark.proof
@on_all_stores
def test_clients_that_die_while_waiting_do_not_affect_other_clients_or_workers(stage: Stage) -> None:
    clients.clients_die_anywhere(stage, rounds=2, chance=random.Random(6))


@pytest.mark.proof
@pytest.mark.parametrize("fault", sorted(clients.FAULTS))
def test_sending_without_a_store_fails_in_time_and_all_resume(stage: Stage, fault: str) -> None:
    clients.sending_without_a_store_fails_in_time(stage, fault=fault, calls=3, absent_s=4)


@pytest.mark.proof
def test_every_wait_ends_while_the_database_is_locked_at_random(stage: Stage) -> None:
    clients.every_wait_ends(stage, waits=500, threads=8, seed=4)
