"""Breaking into one job: it hits the body of that job, or nothing."""

from __future__ import annotations

import random
import time

import pytest

from celeriac._core.model.errors import SoftTimeLimitExceeded, Terminated, TimeLimitExceeded
from celeriac._core.wire.ipc import DoneFrame
from unit.core.pools.bodies import CAUGHT, INNER, WRITES, WRITTEN, board
from unit.core.pools.conftest import CHILD, LIMIT_S, MODES, Mode

pytestmark = [pytest.mark.slow, pytest.mark.posix("the test forks its children; tests/portable runs the pools")]

ERRORS = {"soft": SoftTimeLimitExceeded, "hard": TimeLimitExceeded, "terminate": Terminated}


@pytest.fixture(params=["hold", "spin"])
def body(request: pytest.FixtureRequest) -> str:
    """A body that lets others run, and one that does not."""
    return request.param


def test_a_soft_interrupt_ends_the_body_with_soft_time_limit_exceeded(host, mode, body):
    hosting = host(mode)
    seq = hosting.job(body)
    hosting.begun(seq)
    hosting.break_in(seq)
    (error,) = hosting.ended(seq)
    assert type(error) is SoftTimeLimitExceeded
    assert "SoftTimeLimitExceeded" in (hosting.done()[seq].records[0].payload.decode())
    assert hosting.ended(hosting.job("note"))


def test_a_shutdown_ends_the_body_and_no_neighbour(host, many, body):
    hosting = host(many)
    neighbour = hosting.job("hold")
    hosting.begun(neighbour)
    seq = hosting.job(body)
    hosting.begun(seq)
    hosting.break_in(seq, "shutdown")
    (error,) = hosting.ended(seq)
    assert "WorkerTerminate" in str(error)
    hosting.go()
    assert hosting.ended(neighbour) == [neighbour]


@pytest.mark.parametrize("how", ["hard", "terminate"])
def test_a_hard_interrupt_fails_a_job_that_handles_its_errors_and_spares_its_neighbours(host, many, body, how):
    hosting = host(many)
    neighbours = hosting.jobs(2, "hold")
    hosting.begun(*neighbours)
    seq = hosting.job("handle_errors", body)
    hosting.begun(seq)
    hosting.break_in(seq, how)
    (error,) = hosting.ended(seq)
    assert type(error) is ERRORS[how]
    assert error.args == ((15,) if how == "terminate" else (LIMIT_S,))
    assert hosting.done()[seq].state == "FAILURE"
    assert set(hosting.done()) == {seq}
    hosting.go()
    assert hosting.ended(*neighbours) == neighbours


@pytest.mark.parametrize("how", ["hard", "terminate"])
def test_a_hard_interrupt_kills_a_prefork_child(host, how):
    hosting = host(MODES["prefork"])
    seq = hosting.job("hold")
    hosting.begun(seq)
    hosting.break_in(seq, how)
    gone = hosting.left()
    assert gone.running == (seq,)
    assert gone.status in {"signal 9", "signal 15"}


def test_the_body_may_catch_a_soft_interrupt_and_return(host, mode):
    hosting = host(mode)
    seq = hosting.job("catch")
    hosting.begun(seq)
    hosting.break_in(seq)
    assert hosting.ended(seq) == ["cleaned up"]
    assert board[CAUGHT] == 1


def test_a_hard_interrupt_is_never_retried(host, many):
    hosting = host(many)
    seq = hosting.job("retry")
    hosting.begun(seq)
    hosting.break_in(seq, "hard")
    (error,) = hosting.ended(seq)
    done = hosting.done()[seq]
    assert (done.state, done.follow_ups) == ("FAILURE", ())
    assert type(error) is TimeLimitExceeded


def test_a_hard_interrupt_after_a_soft_one_ends_the_job_and_the_child_keeps_working(host, many):
    hosting = host(many)
    seq = hosting.job("retry")
    hosting.begun(seq)
    hosting.break_in(seq)
    hosting.break_in(seq, "hard")
    hosting.ended(seq)
    assert hosting.done()[seq].state in {"FAILURE", "RETRY"}  # RETRY: the soft one had ended it before
    seqs = hosting.jobs(8, "note")
    assert hosting.ended(*seqs) == seqs


def test_interrupts_for_finished_or_unknown_jobs_are_ignored(host, many):
    hosting = host(many)
    first = hosting.jobs(4, "note")
    hosting.ended(*first)
    running = hosting.jobs(2, "hold")
    hosting.begun(*running)
    for seq in (*first, 999_999):
        for how in ERRORS:
            hosting.break_in(seq, how)
    assert hosting.recalled(running) == set()  # heard after them
    hosting.pump(0.1)
    hosting.go()
    assert hosting.ended(*running) == running


def test_an_interrupt_for_an_unstarted_job_is_ignored(host, many):
    hosting = host(many)
    running = hosting.jobs(many.slots, "hold")
    hosting.begun(*running)
    waiting = hosting.job("note")
    hosting.break_in(waiting)
    assert hosting.recalled([]) == set()
    hosting.go()
    assert hosting.ended(*running, waiting) == [*running, waiting]


def test_a_blocked_thread_is_interrupted_when_its_call_returns(host):
    hosting = host(MODES["threads"])
    seq = hosting.job("hold")
    hosting.begun(seq)
    hosting.break_in(seq, "hard")
    (error,) = hosting.ended(seq)
    assert type(error) is TimeLimitExceeded


def test_interrupting_a_coroutine_cancels_the_tasks_that_it_awaits(host):
    for name in ("asyncio", "prefork, coroutines", "threads, coroutines"):
        hosting = host(MODES[name])
        seq = hosting.job("inner_tasks")
        hosting.begun(seq)
        hosting.break_in(seq)
        (error,) = hosting.ended(seq)
        assert type(error) is SoftTimeLimitExceeded
        hosting.until(lambda: board[INNER] == 1)


def test_a_second_interrupt_during_the_delivery_of_the_first_does_not_strand_the_coroutine(host):
    hosting = host(MODES["asyncio"])
    seq = hosting.job("slow_cancellation")
    hosting.begun(seq)
    assert hosting.ended(later := hosting.job("note")) == [later]  # so the first job has reached its await
    hosting.break_in(seq)
    hosting.until(lambda: board[INNER] == 1)
    hosting.break_in(seq, "terminate")
    time.sleep(0.1)  # a blocked loop gets a signal after 20 ms
    hosting.go()
    (error,) = hosting.ended(seq)
    assert type(error) in (SoftTimeLimitExceeded, Terminated)


@pytest.mark.parametrize("name", ["asyncio", "prefork, coroutines", "threads, coroutines"])
def test_an_interrupt_between_two_slices_does_not_strand_the_coroutine(host, name):
    hosting = host(MODES[name])
    seq = hosting.job("slow_rescheduling")
    hosting.begun(seq)
    hosting.break_in(seq)
    time.sleep(0.1)  # a blocked loop gets a signal after 20 ms
    hosting.go()
    (error,) = hosting.ended(seq)
    assert type(error) is SoftTimeLimitExceeded


class Volley:
    """Gives many short jobs and breaks into some of them at random times, many of them too late."""

    def __init__(self, hosting, seed: int, body: str) -> None:
        self.hosting = hosting
        self.random = random.Random(seed)
        self.body = body
        self.asked: dict[int, set[str]] = {}

    def fire(self, rounds: int) -> dict[int, DoneFrame]:
        """Outcomes of all jobs, when they have ended."""
        hosting, seqs = self.hosting, []
        for _ in range(rounds):
            batch = hosting.jobs(4, self.body, self.random.uniform(0.002, 0.010))
            seqs += batch
            for seq in batch:
                self._await(lambda seq=seq: board[seq], 0.02)
                ends_at = time.monotonic() + self.random.uniform(0, 0.011)
                self._await(lambda ends_at=ends_at: time.monotonic() > ends_at, 0.02)
                self._break_in(seq)
                if self.random.random() < 0.3:
                    self._break_in(self.random.choice(batch))
            hosting.pump(0)
        hosting.until(lambda: hosting.gone or set(seqs) <= set(hosting.done()), 20)
        return hosting.done()

    @staticmethod
    def _await(condition, within_s: float) -> None:
        """Without hearing the child, so that the moment can be chosen."""
        deadline = time.monotonic() + within_s
        while not condition() and time.monotonic() < deadline:
            time.sleep(0)

    def _break_in(self, seq: int) -> None:
        how = self.random.choice(tuple(ERRORS))
        self.asked.setdefault(seq, set()).add(ERRORS[how].__name__)
        self.hosting.break_in(seq, how)


def _fire(hosting, seed: int, body: str, break_ins: int, within_s: float) -> None:
    volley = Volley(hosting, seed, body)
    deadline = time.monotonic() + within_s
    done: dict[int, DoneFrame] = {}
    states: set[str] = set()
    while (sum(map(len, volley.asked.values())) < break_ins or len(states) < 2) and time.monotonic() < deadline:
        done = volley.fire(10)
        states = {frame.state for frame in done.values()}
    assert hosting.gone is None
    for seq, frame in done.items():
        if frame.state == "SUCCESS":
            continue
        assert frame.state == "FAILURE", frame
        text = frame.records[0].payload.decode()
        assert any(f'"{name}"' in text for name in volley.asked.get(seq, ())), (seq, volley.asked.get(seq), text)
    # Some hit, some came too late; what is written together is.
    assert states == {"SUCCESS", "FAILURE"}
    assert board[WRITES] == board[WRITTEN]
    after = hosting.jobs(20, "note")
    assert hosting.ended(*after) == after


@pytest.mark.proof
@pytest.mark.parametrize("body", ["short", "store"])
def test_interrupts_near_the_end_of_a_job_hit_only_that_job(host, many, body):
    _fire(host(many), 7, body, 150, 20)


@pytest.mark.proof
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("body", ["short", "store"])
def test_a_thousand_interrupts_hit_only_the_jobs_they_name(host, many, body, seed):
    _fire(host(many), seed, body, 1000, 40)


@pytest.mark.proof
def test_interrupts_near_the_end_of_prefork_coroutines_hit_no_other_job(host):
    hosting = host(Mode("prefork", "async", 1))
    rng = random.Random(3)
    asked, seqs = set(), []
    for _ in range(150):
        seqs.append(hosting.job("short", rng.uniform(0, 0.002)))
        hosting.pump(rng.choice((0, 0.001)))
        if rng.random() < 0.7:
            asked.add(seqs[-1])
            hosting.break_in(seqs[-1])
    hosting.until(lambda: set(seqs) <= set(hosting.done()))
    failed = {seq for seq, frame in hosting.done().items() if frame.state != "SUCCESS"}
    assert failed <= asked
    hosting.pool.retire(CHILD)
    assert hosting.left().status == "exit code 0"
