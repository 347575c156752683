"""The suites are tested too: each planted fault must be caught by the tests that stand for the broken line."""

import os

import pytest

from celeriac.adapters.memory.backend import MemoryBackend
from celeriac.adapters.memory.broker import MemoryBroker
from celeriac.adapters.sqlite.backend import SqliteBackend
from celeriac.adapters.sqlite.broker import SqliteBroker
from celeriac_conformance.backend_suite import BackendSuite
from celeriac_conformance.broker_suite import BrokerSuite
from celeriac_conformance.bus_suite import BusSuite
from celeriac_conformance.chord_suite import ChordSuite
from celeriac_conformance.clients import MIN_WAIT_VARIABLE, SCALE_VARIABLE
from celeriac_conformance.kv_suite import KvSuite
from celeriac_conformance.mutation import names_of_tests, run_test
from conformance import (  # noqa: F401 - they plant more
    mutants_backends,
    mutants_backlog,
    mutants_brokers,
    mutants_bus_and_kv,
    mutants_costs,
    mutants_failures,
    mutants_lanes,
)
from conformance.mutants import MUTANTS, Bus, BusOnFile, adapter_with
from conformance.mutants_chords import Chords, ChordsOnFile
from conformance.mutants_kv import Kv, KvOnFile
from conformance.probes import SqliteProbe

pytestmark = pytest.mark.slow

SHORT_WAITS = "0.2"
PATIENT = os.environ.get(SCALE_VARIABLE, "1")


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    """A fault shows as a wait in vain: let it be short. Honest adapters are tested with full patience elsewhere."""
    monkeypatch.setenv(SCALE_VARIABLE, SHORT_WAITS)


SUITES_OF_PARTS = {"bus": BusSuite, "kv": KvSuite, "chords": ChordSuite}


def suite_for(adapter):
    kind = BrokerSuite if issubclass(adapter, SqliteBroker) else BackendSuite
    kind = SUITES_OF_PARTS.get(getattr(adapter, "PART", None), kind)
    on_file = not issubclass(adapter, (MemoryBroker, MemoryBackend))
    fields = {
        "adapter": adapter,
        "same_histories": True,
        "shared": on_file,
        "size_percent": 100,  # some faults show only in bulk
        "bad_urls": ("sqlite:///{folder}/missing/q.db",) if on_file else (),
        "cost_probe": lambda _, adapter: SqliteProbe(adapter),
        "new_url": lambda _, folder: f"sqlite:///{folder}/q.db" if on_file else f"memory://{folder.name}",
    }
    if kind is BrokerSuite:
        fields["backend_adapter"] = SqliteBackend if on_file else MemoryBackend
    fields.update(getattr(adapter, "SUITE", {}))
    return type("Planted", (kind,), fields)


CASES = [(mutant, test) for mutant in MUTANTS for test in mutant.CAUGHT_BY]


@pytest.mark.proof
@pytest.mark.proof
@pytest.mark.parametrize(("mutant", "test"), CASES, ids=[f"{mutant.__name__}-{test}" for mutant, test in CASES])
def test_a_planted_fault_is_caught(mutant, test, monkeypatch):
    monkeypatch.delenv(MIN_WAIT_VARIABLE)
    monkeypatch.setenv(SCALE_VARIABLE, getattr(mutant, "SCALE", SHORT_WAITS))
    outcome = run_test(suite_for(mutant), test)
    assert outcome.kind == "failed", f"{mutant.__name__} is not caught by {test}: {outcome}"
    assert not outcome.why.startswith(("AttributeError", "NameError")), f"{mutant.__name__} is broken: {outcome}"


def test_each_planted_fault_names_tests_of_its_suite():
    assert not [(mutant.__name__, test) for mutant, test in CASES if not hasattr(suite_for(mutant), test)]


def test_the_suite_fails_a_broker_that_declares_atomic_commits_without_a_backend_adapter():
    suite = suite_for(MemoryBroker)
    suite.backend_adapter = None
    assert run_test(suite, "test_a_broker_that_declares_atomic_commits_must_name_a_backend_adapter").kind == "failed"


# What has no bound on time passes here too, so it is the fault that is caught and not the impatience.
HONEST = [
    (adapter, test)
    for adapters, tests in (
        (
            (MemoryBroker, SqliteBroker),
            (
                "test_a_late_settlement_of_an_old_attempt_is_reported_and_changes_nothing",
                "test_settling_twice_is_stale_the_second_time",
                "test_publishing_a_batch_is_one_round_trip_however_many_messages_and_queues",
                "test_settling_a_batch_is_one_round_trip_whatever_the_verdicts",
                "test_settling_and_claiming_what_comes_next_is_one_round_trip",
                "test_an_idle_consumer_polls_rarely",
            ),
        ),
        (
            (MemoryBackend, SqliteBackend),
            (
                "test_reading_many_ids_is_one_round_trip_whether_they_are_there_or_not",
                "test_an_idle_waiter_polls_rarely_for_any_number_of_ids",
            ),
        ),
        ((adapter_with(Bus), adapter_with(BusOnFile)), ("test_a_message_costs_the_same_however_many_listen",)),
        (
            (adapter_with(Kv), adapter_with(KvOnFile)),
            ("test_each_atomic_method_is_one_round_trip_whether_it_changes_anything_or_not",),
        ),
        (
            (adapter_with(Chords), adapter_with(ChordsOnFile)),
            (
                "test_noting_many_chords_is_one_round_trip",
                "test_adding_a_result_costs_one_round_trip_and_completing_at_most_two",
            ),
        ),
    )
    for adapter in adapters
    for test in tests
]


@pytest.mark.parametrize(("adapter", "test"), HONEST, ids=[f"{adapter.__name__}-{test}" for adapter, test in HONEST])
def test_a_correct_adapter_passes_the_tests_that_catch_planted_faults(adapter, test, monkeypatch):
    if "idle" in test:
        # Who idles is woken in the end, and that has a bound.
        monkeypatch.setenv(SCALE_VARIABLE, PATIENT)
    outcome = run_test(suite_for(adapter), test)
    assert outcome.kind == "passed", outcome.why


def test_no_name_of_a_test_hides_another():
    for suite in (BrokerSuite, BackendSuite, BusSuite, KvSuite, ChordSuite):
        owners = [base for base in suite.__mro__ for name in vars(base) if name.startswith("test_")]
        assert len(owners) == len(names_of_tests(suite)), f"two parts of {suite.__name__} have a test of one name"
