"""The text of examples/agent is complete and appears once, whatever happens while it is written."""

from __future__ import annotations

import os
import re
import shutil
import socket
import sys
from contextlib import ExitStack

import pytest

from celeriac import Celeriac
from support.console import look
from support.paths import ROOT
from support.processes import start_python
from support.waiting import WAIT_S, eventually
from support.workers import Worker

playwright = pytest.importorskip("playwright.sync_api", reason="needs Playwright; run `make test-console`")
expect = playwright.expect
expect.set_options(timeout=WAIT_S * 1000)

pytestmark = [pytest.mark.proof, pytest.mark.skipif(sys.version_info < (3, 11), reason="Pydantic AI needs Python 3.11")]

PARAGRAPHS = [
    "Let me check.",
    "Order 7 is a teapot that arrived broken. Order 8 is six cups that are on their way. A refund needs your approval.",
    "I have refunded order 7. If anything else is wrong with an order, tell me its number, and I will look into it right away.",
]
NOTES = ["Looked up order 7", "Looked up order 8", "Refunded order 7"]


class Service(ExitStack):
    """The example's worker and web server."""

    def __init__(self, folder):
        super().__init__()
        self.folder = shutil.copytree(ROOT / "examples" / "agent", folder, ignore=shutil.ignore_patterns("*.db*"))
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.port = listener.getsockname()[1]
        self.url = f"http://127.0.0.1:{self.port}"

    def start_worker(self):
        self.worker = Worker(self.folder, "-c", "1", app="assistant", environment={"AGENT_WORD_S": "0.25"})
        self.callback(self.worker.kill_all)
        self.worker.ready()

    def start_server(self):
        log = self.folder / "server.log"
        log.write_text("")
        command = ["-m", "uvicorn", "service:api", "--port", str(self.port)]
        self.server = start_python(command, cwd=self.folder, log=log, env=os.environ, new_interpreter=True)
        self.callback(self.kill_server)
        eventually(lambda: "Uvicorn running" in log.read_text(), WAIT_S)

    def kill_server(self):
        self.server.kill()
        self.server.wait(WAIT_S)


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    with Service(tmp_path_factory.mktemp("example") / "agent") as service:
        service.start_worker()
        service.start_server()
        yield service


@pytest.fixture
def shop(service):
    with Celeriac("assistant", broker=f"sqlite:///{service.folder}/celeriac.db", set_as_current=False) as app:
        yield app


@pytest.fixture
def chat(browser, service):
    """The example's page, after a question."""
    errors = []
    with browser.new_page() as page:
        page.set_default_timeout(WAIT_S * 1000)
        page.on("pageerror", lambda error: errors.append(error.stack))
        page.goto(service.url)
        page.get_by_role("button", name="Ask").click()
        page.wait_for_url(re.compile("task="))
        yield page
    assert errors == []


def task_id_of(chat):
    return re.search(r"task=([\w-]+)", chat.url)[1]


def reload(chat, _service):
    chat.reload()


def kill_worker(_chat, service):
    service.worker.kill_all()
    service.start_worker()


def kill_server(_chat, service):
    service.kill_server()
    service.start_server()


def assert_complete(chat):
    expect(chat.get_by_role("status")).to_have_text("Done")
    assert "".join(chat.locator("#output span").all_text_contents()) == "".join(PARAGRAPHS)
    assert sorted(chat.locator(".note").all_text_contents()) == NOTES
    assert chat.locator(".approval").all_text_contents() == ['refund {"order":7}Approved']


@pytest.mark.parametrize(("disturb", "discard_count"), [(reload, 0), (kill_worker, 2), (kill_server, 0)])
def test_the_text_is_complete_and_appears_once(chat, service, shop, page, disturb, discard_count):
    expect(chat.locator("#output")).to_contain_text("Order 7")
    disturb(chat, service)
    expect(chat.get_by_role("button", name="Approve")).to_be_visible()
    look(chat, "agent-approval")
    page.goto(f"#/task?id={task_id_of(chat)}")
    expect(page.locator(".output")).to_contain_text(PARAGRAPHS[1])
    disturb(chat, service)
    chat.get_by_role("button", name="Approve").click()
    expect(chat.locator("#output")).to_contain_text("I have")
    disturb(chat, service)

    assert_complete(chat)
    look(chat, f"agent-{disturb.__name__}")
    chat.reload()
    assert_complete(chat)
    kinds = [event.kind for event in shop.AsyncResult(task_id_of(chat)).stream(timeout=WAIT_S)]
    assert kinds.count("discard") == discard_count

    expect(page.locator(".output p").filter(has_not_text="{")).to_have_text(PARAGRAPHS)
    look(page, f"agent-console-{disturb.__name__}")


def test_the_stop_button_ends_the_answer_and_keeps_its_text(chat):
    expect(chat.locator("#output")).to_contain_text("Order 7")
    chat.get_by_role("button", name="Stop").click()
    expect(chat.get_by_role("status")).to_have_text("Stopped")
    chat.reload()
    expect(chat.get_by_role("status")).to_have_text("Stopped")
    expect(chat.get_by_role("button", name="Stop")).to_be_hidden()
    expect(chat.locator("#output")).to_contain_text("Order 7")
    expect(chat.locator("#output")).not_to_contain_text("your approval")


def test_only_the_visitor_who_asked_can_read_and_decide(browser, chat, service):
    with browser.new_page() as stranger:
        assert stranger.request.post(f"{service.url}/questions", data={"question": "Hello"}).ok
        stranger.goto(chat.url)
        expect(stranger.get_by_role("status")).to_have_text("This answer is not available.")
        url = f"{service.url}/questions/{task_id_of(chat)}/decisions"
        assert stranger.request.post(url, data={"call_id": "refund-7", "is_approved": True}).status == 403
        assert stranger.request.post(url.replace("/decisions", "/stop")).status == 403
    chat.get_by_role("button", name="Decline").click()
    expect(chat.locator("#output")).to_contain_text("The refund was declined.")
