"""Every process that an operator looks at reports the state that a new broker or result store has left behind."""

from __future__ import annotations

import json
from contextlib import closing

import pytest

from celeriac import Celeriac
from celeriac.console import console_app
from support.console import serving
from support.doctor import messages
from support.waiting import WAIT_S, eventually
from support.workers import APPS, Site

pytestmark = pytest.mark.slow

JOBS = APPS / "rights_jobs.py"


@pytest.mark.parametrize(("changed", "setting"), [("broker", "state_namespace"), ("backend", "state_backend")])
def test_each_start_doctor_and_the_console_name_the_setting(tmp_path, changed, setting):
    urls = {role: f"sqlite:///{tmp_path}/{role}.db" for role in ("broker", "backend")}
    with Celeriac(set_as_current=False, **urls) as old:
        old.task(name="invoice", shared=False)(lambda: None)
        old.schedules.add("invoices", "invoice", 60)
    urls[changed] = f"sqlite:///{tmp_path}/new.db"
    advice = f"et {setting} to"
    with closing(Site(tmp_path, JOBS, **urls)) as site:
        assert "invoices" not in site.cli("schedule", "list").stdout
        for starts in (1, 2):
            beat = site.start_command("beat")
            eventually(lambda count=starts: sum(advice in line for line in site.lines("beat.log")) == count, WAIT_S)
            assert beat.poll() is None
        assert advice in site.start_worker("-c", "1").output()
        findings = json.loads(site.cli("doctor", "--json", "-t", "0").stdout)["findings"]
        assert advice in messages(findings, "state")
        with serving(console_app(site.app)) as client:
            warnings = {each["kind"]: each["text"] for each in client.get("/api/warnings").json()["warnings"]}
        assert advice in warnings["state_left_behind"]
