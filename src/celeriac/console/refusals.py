"""The pages that a person sees in place of the console. Scripts, and the console's own requests, get JSON instead."""

from __future__ import annotations

import base64
import hashlib
from html import escape

from celeriac.web.security import RequestError

# A browser never sends the part of an address behind "#", which names the page and its filters. Only a script can add
# it to the address to which the login returns.
_LOGIN_SCRIPT = """
const login = new URL(document.querySelector("a").href);
login.searchParams.set("next", login.searchParams.get("next") + location.hash);
location.replace(login);
"""
_SCRIPT_DIGEST = base64.b64encode(hashlib.sha256(_LOGIN_SCRIPT.encode()).digest()).decode()

REFUSAL_HEADERS = {
    "Content-Security-Policy": f"default-src 'none'; script-src 'sha256-{_SCRIPT_DIGEST}'; frame-ancestors 'none'",
    "Cache-Control": "no-store",
}


def wants_page(path: str, accept: str) -> bool:
    """Return whether a browser is opening the console. `path` is below the mount point, and `accept` is the header."""
    return path == "/" and "text/html" in accept


def refusal_page(error: RequestError) -> str:
    """Return the HTML that says why a user is not admitted."""
    if error.status == 403:
        return _page("No access", f"<p>{escape(error.message)}.</p><p>Ask an administrator for a role.</p>")
    return _page("The console cannot be opened", f"<p>{escape(str(error))}.</p>")


def login_page(login_url: str) -> str:
    """Return the HTML that goes on to a login, whose address has the parameter ``next``."""
    return _page("Login needed", f'<p><a href="{escape(login_url)}">Log in</a></p><script>{_LOGIN_SCRIPT}</script>')


def _page(title: str, body: str) -> str:
    head = '<meta charset="utf-8"><meta name="viewport" content="width=device-width, initial-scale=1">'
    return f'<!doctype html><html lang="en">{head}<title>{title} · Celeriac</title><h1>{title}</h1>{body}</html>'
