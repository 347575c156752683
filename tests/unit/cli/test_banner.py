from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from msgspec import structs

from celeriac._core.model.calls.policy import EnginePolicy, PoolPolicy
from celeriac._core.model.runs.run import ResultPolicy
from celeriac._settings.addresses import database_file
from celeriac.cli.output.banner import (
    DURABILITY_DESCRIPTIONS,
    WIDTH,
    BannerFacts,
    format_banner,
)
from celeriac.worker.config import WorkerConfig

CONFIG = WorkerConfig(
    hostname="celery@box",
    queues=("celery", "mail"),
    policy=EnginePolicy(pools=(PoolPolicy("prefork", children=4),)),
    results=ResultPolicy(),
)
FACTS = BannerFacts(
    version="9.8.7",
    app="proj",
    broker="redis://user:secret@host/0",
    durability="process",
    backend="redis://user:secret@host/1",
    tasks=("proj.add", "proj.mail"),
)


def banner(color: bool = False, config: WorkerConfig = CONFIG, **changes: Any) -> str:
    return format_banner(config, structs.replace(FACTS, **changes), color=color)


def test_the_banner_shows_the_node_app_broker_pool_and_queues():
    text = banner()
    for words in (
        "9.8.7",
        "celery@box",
        "proj",
        "redis://user:**@host/0",
        "4 (prefork)",
        "celery, mail",
        "redis://user:**@host/1",
    ):
        assert words in text


def test_every_pool_is_named_with_its_slots():
    pools = (PoolPolicy("prefork", children=4), PoolPolicy("asyncio", slots=1000, kills=False, on_demand=True))
    config = structs.replace(CONFIG, policy=EnginePolicy(pools=pools))
    assert "4 (prefork) + 1,000 (asyncio, started when needed)" in banner(config=config)


def test_the_banner_never_shows_a_password():
    assert "secret" not in banner()


def test_the_banner_describes_the_durability_setting():
    for durability, words in DURABILITY_DESCRIPTIONS.items():
        assert words in banner(durability=durability, database="/srv/celeriac.db")


def test_the_banner_says_that_durability_depends_on_the_servers_settings():
    for durability in ("process", "power"):
        text = " ".join(banner(durability=durability).split())
        assert "surviving a server crash depends on the server's settings" in text
        assert "broker_durability" not in text
        assert "power cut" not in text


def test_the_last_line_of_the_banner_says_that_the_worker_is_ready():
    assert banner().strip().splitlines()[-1].strip().startswith("ready for tasks")


def test_tasks_are_listed_at_info_and_counted_above():
    assert "proj.mail" in banner(config=structs.replace(CONFIG, loglevel="INFO"))
    assert "proj.mail" not in banner()
    assert "2\n" in banner()
    assert "none" in banner(tasks=())


def test_the_banner_fits_80_columns_with_hundreds_of_tasks_and_queues():
    config = structs.replace(CONFIG, loglevel="INFO", queues=tuple(f"queue-{n}" for n in range(40)))
    text = banner(config=config, tasks=tuple(f"proj.module{n}.task" for n in range(300)), purged=1_234_567)
    assert max(map(len, text.splitlines())) <= WIDTH
    assert "1,234,567 messages" in text


def test_an_address_longer_than_a_line_stays_whole():
    address = f"sqlite:////srv/{'long/' * 30}celeriac.db"
    assert address in banner(broker=address)


def test_colour_changes_nothing_but_the_colour():
    colored = banner(color=True)
    assert "\x1b[" in colored
    for code in ("\x1b[0m", "\x1b[1m", "\x1b[2m", "\x1b[32m"):
        colored = colored.replace(code, "")
    assert colored == banner()
    assert "\x1b" not in banner()


def test_a_sqlite_broker_shows_where_its_file_is(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    assert database_file("sqlite:///a.db") == str(tmp_path / "a.db")
    assert database_file("redis://host/0") is None
    shown = banner(broker="sqlite:///a.db", database="/srv/a.db", database_is_new=True)
    assert "/srv/a.db (new)" in shown
    assert "(new)" not in banner(broker="sqlite:///a.db", database="/srv/a.db")


def test_the_banner_says_whether_results_are_committed_with_the_acknowledgement():
    assert "committed with the acknowledgement" in banner(backend=FACTS.broker)
    assert "disabled" in banner(backend=None)
