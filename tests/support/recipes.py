"""Runs the program of a page in docs/recipes on PostgreSQL, unchanged except for the addresses of its servers."""

from __future__ import annotations

import importlib
import json
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from textwrap import dedent
from typing import Any
from urllib.parse import urlsplit

import psycopg
import pytest

from support.paths import ROOT
from support.processes import Process, run_python, start_python
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import Site, Worker

_FILE = re.compile(r"^```\w+\n((?:#|<!--) ([\w/]+\.\w+)(?: -->| \(add .*?\))?\n.*?)^```$", re.MULTILINE | re.DOTALL)
_DATABASE = "postgresql+psycopg://localhost/shop"
_DJANGO_DATABASE = '"NAME": "shop"'
_LEASE_S = 2 * SCALE


def files_of(page: str) -> dict[str, str]:
    """Return the text of each file that a recipe shows. Unless it is a Django project, the first is its program."""
    return files_in((ROOT / "docs" / "recipes" / f"{page}.md").read_text(encoding="utf-8"))


def files_in(markdown: str) -> dict[str, str]:
    """Return the text of each file that a part of a page shows."""
    return {name: content for content, name in _FILE.findall(markdown)}


def with_database(text: str, database_url: str) -> str:
    """Return the text of a page or a file, with its Django settings changed to another PostgreSQL database."""
    url = urlsplit(database_url)
    settings = {"NAME": url.path[1:], "USER": url.username, "HOST": url.hostname, "PORT": url.port}
    return text.replace(_DJANGO_DATABASE, json.dumps(settings).strip("{}"))


class _Deployment(ExitStack):
    """The database and the workers of a recipe."""

    site: Site

    def __init__(self, database_url: str) -> None:
        super().__init__()
        self._connection = self.enter_context(psycopg.connect(database_url, autocommit=True))

    def start_worker(self, *options: str, is_awaited: bool = True) -> Worker:
        """Start a worker whose tasks return soon after a kill."""
        return self.site.start_worker(*options, "--", f"worker_lease_s={_LEASE_S}", is_awaited=is_awaited)

    def execute(self, statement: str) -> None:
        """Run and commit a statement."""
        self._connection.execute(statement)

    def rows(self, query: str) -> list[tuple[Any, ...]]:
        """Return the committed rows that a query selects."""
        return self._connection.execute(query).fetchall()

    def count(self, source: str) -> int:
        """Return the number of rows in a table, which may be followed by a condition."""
        return self.rows(f"SELECT count(*) FROM {source}")[0][0]

    @contextmanager
    def blocking(self, event: str, condition: str = "true", *, at_commit: bool = False) -> Iterator[None]:
        """Make writes such as ``INSERT ON contact`` wait until the block ends, in their statement or in their COMMIT."""
        key = self.count("pg_trigger")
        timing = "INITIALLY DEFERRED" if at_commit else ""
        self._connection.execute(f"""
            SELECT pg_advisory_lock(0, {key});
            CREATE FUNCTION block_{key}() RETURNS trigger LANGUAGE plpgsql
                AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(0, {key}); RETURN NULL; END';
            CREATE CONSTRAINT TRIGGER block_{key} AFTER {event} {timing}
                FOR EACH ROW WHEN ({condition}) EXECUTE FUNCTION block_{key}();
        """)
        try:
            yield
        finally:
            self._connection.execute(f"SELECT pg_advisory_unlock(0, {key})")

    def blocked_sessions(self) -> list[int]:
        """Return the process ids of the sessions that `blocking` holds up."""
        query = "SELECT pid FROM pg_stat_activity WHERE pg_backend_pid() = ANY(pg_blocking_pids(pid))"
        return [pid for (pid,) in self.rows(query)]

    def wait_until_blocked(self, count: int = 1) -> None:
        """Wait until `blocking` holds up this many sessions."""
        eventually(lambda: len(self.blocked_sessions()) == count, WAIT_S)


class Recipe(_Deployment):
    """A folder with the files of a recipe, and a database with its tables.

    Attributes:
        program: The program, imported into the test process.
        site: Has its workers.
    """

    def __init__(self, page: str, folder: Path, database_url: str) -> None:
        super().__init__(database_url)
        files = files_of(page)
        real_url = database_url.replace("://", "+psycopg://")
        for name, text in files.items():
            (folder / name).write_text(text.replace(_DATABASE, real_url), encoding="utf-8")
        module = Path(next(iter(files))).stem

        patch = self.enter_context(pytest.MonkeyPatch.context())
        patch.chdir(folder)
        patch.syspath_prepend(folder)
        self.program = importlib.import_module(module)
        self.callback(sys.modules.pop, module)
        self.callback(self.program.engine.dispose)
        self._connection.execute(self.program.SCHEMA)
        self.site = self.enter_context(closing(Site(folder, module, client=self.program.app)))


class DjangoRecipe(_Deployment):
    """The project `mysite` of a recipe, with its migrated database.

    A process can have only one Django project, so the site's code runs in processes of its own.

    Args:
        page: The name of the recipe.
        folder: An empty folder.
        database_url: An empty database.
        addresses: The real address of each other server that the page shows.
        imports: What precedes each piece of code that `run` and `start` get.
    """

    def __init__(self, page: str, folder: Path, database_url: str, addresses: Mapping[str, str], imports: str) -> None:
        super().__init__(database_url)
        self._imports = imports
        self.site = self.enter_context(closing(Site(folder, "mysite")))

        (app_label,) = write_django_project(files_of(page), folder)
        for name in files_of(page):
            text = with_database((folder / name).read_text(encoding="utf-8"), database_url)
            for shown, real in addresses.items():
                text = text.replace(shown, real)
            (folder / name).write_text(text, encoding="utf-8")

        _run(["manage.py", "makemigrations", app_label], folder)
        _run(["manage.py", "migrate"], folder)

    def run(self, code: str) -> str:
        """Run code in the site, and return what it prints."""
        return _run(self._shell(code), self.site.folder).strip()

    def start(self, code: str) -> Process:
        """Start code in the site."""
        process = start_python(self._shell(code), cwd=self.site.folder, log=self.site.folder / "site.log")
        self.site.processes.append(process)
        return process

    def _shell(self, code: str) -> list[str]:
        return ["manage.py", "shell", "-v", "0", "-c", self._imports + dedent(code)]


def write_django_project(files: Mapping[str, str], folder: Path) -> set[str]:
    """Create the project `mysite` with the files of a recipe, and return the labels of its apps."""
    _run(["-m", "django", "startproject", "mysite", "."], folder)
    app_labels = {Path(name).parent.name for name in files} - {"", "mysite"}
    for label in app_labels:
        _run(["-m", "django", "startapp", label], folder)

    for name, text in files.items():
        is_addition = " (add " in text.partition("\n")[0]
        with (folder / name).open("a" if is_addition else "w", encoding="utf-8") as file:
            file.write(text)
    return app_labels


def _run(arguments: list[str], folder: Path) -> str:
    done = run_python(arguments, cwd=folder)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def contacts_file(*names: str) -> bytes:
    """Return a file for the import, with a chunk of 500 rows for each name."""
    rows = (f"{name},{chunk}.{row}@example.com\n" for chunk, name in enumerate(names) for row in range(500))
    return f"name,email\n{''.join(rows)}".encode()
