"""One slot starts a backlog in its order, however long the node, the child and its control thread are held up."""

from __future__ import annotations

import random
from collections import deque

import pytest

from celeriac._core.engine.effects import RecallJobs
from celeriac._core.engine.events import Delivered, JobFinished, JobsReturned, Tick
from celeriac._core.model.calls.policy import PoolPolicy
from celeriac._core.model.message import Ack, Requeue

BACKLOG = 150
PREFORK = PoolPolicy("prefork", 1, 1, kills=True)
ASYNCIO = PoolPolicy("asyncio", 1, 100, kills=False)


class Surroundings:
    """A queue in which a requeued message keeps its position, and a child with one slot."""

    def __init__(self, node):
        self.node = node
        self.arrivals = {key: node.arrival() for key in range(1, BACKLOG + 1)}
        self.queue = list(self.arrivals)
        self.waiting = deque()
        self.recalls = deque()
        self.unsent_answers = deque()
        self.events = []
        self.started = []

    def run_pass(self, *events):
        self.node.handle_events(*events)
        self.waiting += self.node.jobs()
        self.recalls += self.node.of(RecallJobs)
        self.queue += [item.receipt.key for item in self.node.items() if isinstance(item.verdict, Requeue)]
        self.queue.sort()

    def read_child(self):
        self.run_pass(*self.events, Tick())
        self.events.clear()

    def claim(self):
        keys = self.queue[: self.node.state.asked]
        del self.queue[: len(keys)]
        if keys:
            self.run_pass(Delivered(tuple(self.arrivals[key] for key in keys)))

    def run_job(self):
        if self.waiting:
            job = self.waiting.popleft()
            self.started.append(job.arrival.delivery.receipt.key)
            self.events.append(JobFinished(1, job.seq, "SUCCESS", Ack(), 0.001))

    def answer_recall(self):
        if self.unsent_answers:
            self.events.append(self.unsent_answers.popleft())
        elif self.recalls:
            seqs = self.recalls.popleft().seqs
            self.unsent_answers.append(JobsReturned(1, tuple(job.seq for job in self.waiting if job.seq in seqs)))
            self.waiting = deque(job for job in self.waiting if job.seq not in seqs)

    def stall(self):
        self.node.t += 0.06


@pytest.mark.slow
@pytest.mark.parametrize("prefetch_multiplier", [None, 4])
@pytest.mark.parametrize("pools", [(PREFORK,), (PREFORK, ASYNCIO)], ids=["one pool", "two pools"])
def test_no_job_overtakes_one_that_is_recalled_or_requeued(driver, pools, prefetch_multiplier):
    for seed in range(20):
        generator = random.Random(seed)
        node = driver(pools=pools, prefetch_multiplier=prefetch_multiplier)
        for child, pool in enumerate(pools, 1):
            node.up(child, slots=pool.slots)
        site = Surroundings(node)
        actions = [site.run_job, site.read_child, site.claim, site.answer_recall, site.stall]
        while len(site.started) < BACKLOG:
            node.t += 0.0005
            (action,) = generator.choices(actions, weights=[20, 10, 10, 3, 1])
            action()
        assert site.started == list(site.arrivals), f"seed {seed}"
