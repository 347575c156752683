"""The proof of atomic tasks: many transfers under random kills, freezes and broken connections."""

from __future__ import annotations

import random
import signal
import time
from collections import Counter
from contextlib import closing

import pytest
import sqlalchemy as sa

from celeriac_conformance.proxy import FaultyProxy
from integration.features.atomic.bank import Bank, signal_all
from support.proof_size import SIZE, sized
from support.waiting import SCALE

pytestmark = pytest.mark.slow

pytest.importorskip("django", reason="django:// needs Django")

TRANSFERS = sized(10_000, 500)
ACCOUNTS = 50
LEASE_S = 2


def inject(fault, worker, proxy, chance):
    if fault == "kill child":
        signal_all(chance.sample(worker.children, min(1, len(worker.children))))
    elif fault == "kill worker":
        worker.kill_all()
    elif fault == "reset":
        proxy.reset()
    elif fault == "lose replies":
        proxy.stall("to_client")
        time.sleep(0.05)
        proxy.reset()
        proxy.heal()
    else:
        signal_all(pids := worker.tree(), signal.SIGSTOP)
        time.sleep(chance.uniform(1, 3) * LEASE_S)
        signal_all(pids, signal.SIGCONT)


@pytest.mark.proof
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("kind", ["postgres", "django-postgres", "mariadb"])
def test_every_balance_is_exact(request, tmp_path, kind):
    chance, expected, faults = random.Random(kind), Counter(), Counter()
    settings = {"worker_lease_s": LEASE_S, "task_crash_limit": 100}
    with closing(Bank(request, kind, tmp_path, ACCOUNTS, **settings)) as bank:
        url, ids = sa.make_url(bank.url), []
        while len(ids) < TRANSFERS:
            with bank.app.batch():
                for _ in range(min(500, TRANSFERS - len(ids))):
                    (source, target), amount = chance.sample(range(ACCOUNTS), 2), chance.randint(1, 10**6)
                    expected.update({source: -amount, target: amount})
                    ids.append(bank.app.send_task("move", (source, target, amount)).id)
        with FaultyProxy((url.host, url.port)) as proxy:
            workers = [bank.start("-c", "3", port=proxy.port) for _ in range(2)]
            deadline = time.monotonic() + 1500 * SCALE
            fault_at = TRANSFERS - 50  # by progress, so that a slow machine gets as many faults as a fast one
            while left := bank.query(f"SELECT count(*) FROM {bank.message_table} WHERE state < 3")[0][0]:
                assert time.monotonic() < deadline
                time.sleep(0.3)
                for index, each in enumerate(workers):
                    if each.process.poll() is not None:
                        workers[index] = bank.start("-c", "3", port=proxy.port)
                if left > fault_at:
                    continue
                fault_at = left - chance.randint(20, 200)
                (fault,) = chance.choices(
                    ["kill child", "reset", "lose replies", "kill worker", "freeze"], [6, 2, 3, 1, 1]
                )
                faults[fault] += 1
                inject(fault, chance.choice(workers), proxy, chance)
        assert bank.query(f"SELECT task, reason FROM {bank.message_table}") == []
        assert dict(bank.query("SELECT id, balance FROM accounts")) == dict(expected)
        assert sorted(task_id for (task_id,) in bank.query("SELECT task_id FROM ledger")) == sorted(ids)
        assert bank.query("SELECT status, count(*) FROM celery_taskmeta GROUP BY status") == [("SUCCESS", TRANSFERS)]
        log = "".join(worker.output() for worker in bank.workers)
        replays, rollbacks = log.count("has committed before"), log.count("did not complete")
        print(f"{dict(faults)}: {replays} runs found their record, and {rollbacks} were requeued")
        if SIZE >= 1:  # a few faults need not hit both moments
            assert replays
            assert rollbacks
