"""A new user of the demo is led to the slow tenant and to the leaking task, without knowing their names."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator

import pytest

from support.console import look
from support.paths import ROOT
from support.waiting import WAIT_S

playwright = pytest.importorskip("playwright.sync_api", reason="needs Playwright; run `make test-console`")
expect = playwright.expect
expect.set_options(timeout=WAIT_S * 1000)

pytestmark = pytest.mark.proof


@pytest.fixture(scope="module")
def site(tmp_path_factory) -> Iterator[str]:
    folder = tmp_path_factory.mktemp("files")
    (folder / "a.py").write_text("def one(): ...\n")
    command = [sys.executable, str(ROOT / "examples" / "console_demo.py"), "--port", "0", str(folder)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as demo:
        try:
            yield next(found[0] for line in demo.stderr if (found := re.search(r"http://[\d.:]+", line)))
        finally:
            demo.terminate()


def notice(page, text: str):
    found = page.locator(".notice").filter(has_text=text)
    expect(found).to_be_visible(timeout=4 * WAIT_S * 1000)
    return found


def test_the_overview_leads_to_the_slow_tenant(site, page):
    page.goto(site)
    notice(page, "has kept")
    slow = notice(page, "is slow for")
    look(page, "outliers")
    slow.get_by_role("link").click()
    expect(page.locator("h1")).to_have_text("survey.statement")
    expect(page.locator("tbody tr").first).to_contain_text("globex")
    look(page, "task-stats")
    page.locator("tbody tr").first.get_by_role("link").click()
    expect(page.get_by_role("heading", name="tenant=globex")).to_be_visible()
    page.get_by_role("link", name="Single runs").click()
    expect(page.locator("h1")).to_have_text("Tasks")
    expect(page.locator("tbody tr").first).to_contain_text("globex")
    expect(page.locator("tbody")).not_to_contain_text("tenant-")


def test_the_overview_and_the_list_lead_to_the_leaking_task(site, page):
    page.goto(site)
    notice(page, "has kept").get_by_role("link").click()
    expect(page.locator("h1")).to_have_text("survey.thumbnail")
    expect(page.locator(".facts")).to_contain_text(re.compile(r"Memory kept\+[\d.]+ MB"))
    look(page, "leak")
    page.get_by_role("link", name="Performance").click()
    page.get_by_role("link", name="Memory kept").click()
    expect(page.locator("tbody tr").first).to_contain_text("survey.thumbnail")
    look(page, "performance")
    page.get_by_role("link", name="Workers").click()
    expect(page.locator(".processes").first).to_contain_text(re.compile(r"Memory of Worker-1[\d.]+ MB"))
    look(page, "memory")
