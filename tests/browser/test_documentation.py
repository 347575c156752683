"""A reader searches the documentation site, and opens it on a phone."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator

import pytest
from starlette.staticfiles import StaticFiles

from support import manual
from support.console import serving
from support.paths import ROOT
from support.waiting import WAIT_S

playwright = pytest.importorskip("playwright.sync_api", reason="needs Playwright; run `make test-console`")

pytestmark = [pytest.mark.proof, pytest.mark.timeout(1200)]

FIRST_PAGES = {
    "idempotent": "tasks/guarantees",
    "exponential backoff": "tasks/retries",
    "cancel": "tasks/cancelling",
    "cancelling": "tasks/cancelling",
    "timeout": "tasks/time-limits",
    "timeouts": "tasks/time-limits",
    "progress": "tasks/progress",
    "rate limit": "tasks/limits",
    "deploy": "production/deploying",
    "cron": "tasks/schedules",
    "priority": "tasks/queues",
    "urgent tasks first": "tasks/queues",
    "reload on code change": "start/getting-started",
    "at least once": "tasks/guarantees",
    "failed task": "operating/failures",
    "crontab": "tasks/schedules",
}
"""What people search for, and the page that they should find first."""

PHONE = {"width": 390, "height": 844}


@pytest.fixture(scope="module")
def documentation(tmp_path_factory) -> Iterator[str]:
    """The URL of the built site."""
    folder = tmp_path_factory.mktemp("site")
    subprocess.run(["make", "docs", f"SITE={folder}"], cwd=ROOT, check=True)
    with serving(StaticFiles(directory=folder)) as client:
        yield str(client.base_url)


def test_a_search_finds_the_page_of_the_subject_first(browser, documentation):
    found = {}
    with browser.new_page() as page:
        page.set_default_timeout(WAIT_S * 1000)
        page.goto(f"{documentation}/index.html")
        box = page.locator(".md-search__input")
        box.click()
        for query in FIRST_PAGES:
            # The theme searches when a key is released.
            box.fill("")
            box.press("End")
            page.get_by_text("Type to start searching").wait_for()
            box.fill(query)
            box.press("End")
            link = page.locator(".md-search-result__item > a").first.get_attribute("href")
            found[query] = link.removeprefix(documentation).partition(".html")[0]
    assert found == {query: f"/{name}" for query, name in FIRST_PAGES.items()}


def pages_with(*kinds):
    """Return the site's paths of the pages that have such examples."""
    return sorted({manual.name_of(example.page).replace(".md", ".html") for example in manual.examples(*kinds)})


def test_the_pages_with_sessions_fit_a_phone(browser, documentation):
    too_wide = []
    with browser.new_page(viewport=PHONE) as page:
        for path in pages_with("session", "typed session"):
            assert page.goto(f"{documentation}/{path}").ok
            if page.evaluate("document.documentElement.scrollWidth") > PHONE["width"]:
                too_wide.append(path)
    assert too_wide == []


def test_no_line_of_code_is_cut_off_on_a_laptop(browser, documentation):
    count_cut_off = "(blocks) => blocks.filter((code) => code.scrollWidth > code.clientWidth).length"
    with browser.new_page(viewport={"width": 1280, "height": 800}) as page:
        for path in pages_with("session"):
            assert page.goto(f"{documentation}/{path}").ok
            assert page.locator("pre > code").evaluate_all(count_cut_off) == 0, path


def first_screen(browser, documentation, viewport):
    """Return the boxes of the home page's headline, button, example and picture. The example must not be wrapped."""
    with browser.new_page(viewport=viewport) as page:
        page.goto(f"{documentation}/index.html")
        code = page.locator("article pre > code").first
        button = page.locator("article").get_by_role("link", name="Start", exact=True).first
        parts = page.locator("article h1"), button, code, page.locator("article img").first
        boxes = [part.bounding_box() for part in parts]
        assert page.evaluate("document.documentElement.scrollWidth") <= viewport["width"]

        code.evaluate("(code) => { code.style.whiteSpace = 'pre'; }")
        assert code.bounding_box()["height"] == boxes[2]["height"]

        assert button.evaluate("(link) => getComputedStyle(link).backgroundColor") != "rgba(0, 0, 0, 0)"
        button.click()
        page.wait_for_url("**/start/getting-started.html")
    return boxes


def test_a_laptops_first_screen_has_the_headline_the_button_and_the_example_beside_its_timeline(browser, documentation):
    boxes = first_screen(browser, documentation, {"width": 1360, "height": 900})
    assert max(box["y"] + box["height"] for box in boxes) <= 900

    *_, example, picture = boxes
    assert picture["x"] >= example["x"] + example["width"]
    assert picture["width"] >= 600


def test_on_a_phone_the_timeline_is_below_the_example(browser, documentation):
    *_, example, picture = first_screen(browser, documentation, PHONE)
    assert picture["y"] > example["y"] + example["height"]


def test_the_home_page_has_a_title_and_lines_that_can_be_read(browser, documentation):
    widths_em = "(texts) => texts.map((text) => text.clientWidth / parseFloat(getComputedStyle(text).fontSize))"
    with browser.new_page(viewport={"width": 1360, "height": 900}) as page:
        page.goto(f"{documentation}/index.html")
        assert page.title() == "Background tasks that survive a kill - Celeriac"
        assert max(page.locator("article :is(p, li):not(:has(img))").evaluate_all(widths_em)) < 45


def test_the_tabs_fit_a_laptop_and_open_on_their_first_pages(browser, documentation):
    first_pages = {"Tasks": "tasks/tasks", "Stores": "stores/choosing", "Project": "repository/index"}
    with browser.new_page(viewport={"width": 1360, "height": 900}) as page:
        page.goto(f"{documentation}/index.html")
        assert page.locator(".md-tabs__list").evaluate("(tabs) => tabs.scrollWidth <= tabs.clientWidth")
        for tab, path in first_pages.items():
            page.locator(".md-tabs").get_by_role("link", name=tab).click()
            page.wait_for_url(f"**/{path}.html")


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_the_site_has_the_colours_of_the_console(browser, documentation, scheme):
    def colour(selector, name):
        return page.locator(selector).first.evaluate("(element, name) => getComputedStyle(element)[name]", name)

    with browser.new_page(color_scheme=scheme, viewport=PHONE) as page:
        page.set_content('<div id="sidebar"></div><p><a href="#">link</a></p>')
        page.add_style_tag(path=ROOT / "src" / "celeriac" / "console" / "static" / "console.css")
        console = [colour("#sidebar", "backgroundColor"), colour("p", "color"), colour("a", "color")]

        page.goto(f"{documentation}/index.html")
        page.add_style_tag(content="* { transition: none !important; }")
        site = [colour(".md-header", "backgroundColor"), colour("article p", "color"), colour("article p a", "color")]
        assert site == console
        assert page.locator(".md-header .md-logo img").is_visible()
