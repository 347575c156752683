"""A browser, and a page for the console of the app that a module's fixture `shop` gives."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

from celeriac.console import Access, console_app
from support.console import serving
from support.waiting import WAIT_S


@pytest.fixture(scope="module")
def browser():
    playwright = pytest.importorskip("playwright.sync_api")
    names = (os.environ.get("CHROMIUM", ""), "chromium", "chromium-browser", "google-chrome")
    path = next(filter(None, map(shutil.which, names)), None)
    if path is None:
        pytest.skip("needs Chromium on the PATH or in CHROMIUM; on Debian: apt-get install chromium")
    with playwright.sync_playwright() as driver:
        # Browsers treat loopback names specially, so the tests of proxies need another one.
        yield driver.chromium.launch(executable_path=path, args=["--host-resolver-rules=MAP tasks.test 127.0.0.1"])


@pytest.fixture
def site(shop) -> Iterator[str]:
    """The URL below which the console is mounted as /console, and read-only as /viewer."""
    viewer = console_app(shop, access=Access(token="secret", read_only=True))
    with serving(Starlette(routes=[Mount("/console", console_app(shop)), Mount("/viewer", viewer)])) as client:
        yield str(client.base_url)


@pytest.fixture
def page(browser, site, request):
    """A page that fails the test if a script raises, the security policy is violated, or another host is contacted."""
    credentials = {"username": "any", "password": "secret"}
    context = browser.new_context(
        base_url=f"{site}/console/", http_credentials=credentials, viewport={"width": 1440, "height": 900}
    )
    context.set_default_timeout(WAIT_S * 1000)
    opened, problems = context.new_page(), []
    opened.on("pageerror", lambda error: problems.append(error.stack))
    opened.on("console", lambda message: "Security Policy" in message.text and problems.append(message.text))
    opened.on("request", lambda sent: sent.url.startswith(site) or problems.append(sent.url))
    yield opened
    if folder := os.environ.get("SCREENSHOTS"):
        opened.screenshot(path=Path(folder, f"{request.node.name}.png"))
    context.close()
    assert problems == []
