"""Playing a plan in a process of its own, which starts its workers in its working directory.

The test's own process cannot always be the client: Django can be set up only once in a process, and the servers of
`tests/hosts` can be reached only from one of their hosts. The test reads the history when the program has ended.
"""

from __future__ import annotations

import os
import signal
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import django
import msgspec
from django.core.management import call_command

from support.apps.promise_jobs import SETTINGS_VARIABLE, Recorder, make_app
from support.paths import APPS, ROOT
from support.shop.clients import FailoverWorld, TransactionWorld
from support.shop.plans import Plan
from support.shop.worlds import RealWorld
from support.workers import Site

_PLAY_FILE = "play.json"
_DJANGO_SETTINGS = "shop_settings"


class Play(msgspec.Struct, frozen=True):
    """What the program is to do. Its plan has transactions if there is a `django_database`, and a failover otherwise."""

    plan: Plan
    broker: str
    backend: str
    lag_s: float
    lease_s: float
    stall_s: float = RealWorld.stall_s
    settings: dict[str, Any] = {}
    """Further settings of the app."""
    django_database: dict[str, Any] | None = None

    def prepare(self, folder: Path) -> list[str]:
        """Write the program's files into its working directory, and return its command line after ``python``."""
        (folder / _PLAY_FILE).write_bytes(msgspec.json.encode(self))
        if self.django_database:
            databases = {"default": self.django_database}
            text = f"INSTALLED_APPS = ['celeriac.contrib.django']\nDATABASES = {databases!r}\n"
            (folder / f"{_DJANGO_SETTINGS}.py").write_text(text)
        return ["-m", __name__]

    def environment(self) -> dict[str, str]:
        """Return the variables that the program needs, and passes on to its workers."""
        paths = filter(None, [os.environ.get("PYTHONPATH"), str(ROOT / "tests")])
        variables = {"PYTHONPATH": os.pathsep.join(paths)}
        variables[SETTINGS_VARIABLE] = msgspec.json.encode(self.settings).decode()
        if self.django_database:
            variables["DJANGO_SETTINGS_MODULE"] = _DJANGO_SETTINGS
        return variables


def main() -> None:
    """Play what `Play.prepare` has written."""
    folder = Path.cwd()
    play = msgspec.json.decode((folder / _PLAY_FILE).read_bytes(), type=Play)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))

    if play.django_database:
        django.setup()
        call_command("migrate", verbosity=0)

    world_class = TransactionWorld if play.django_database else FailoverWorld
    client = make_app(Recorder(folder), play.broker, play.backend)
    with closing(Site(folder, APPS / "promise_jobs.py", play.broker, play.backend, client=client)) as site:
        world = world_class(site, play.plan, lag_s=play.lag_s, lease_s=play.lease_s)
        world.stall_s = play.stall_s
        world.play()


if __name__ == "__main__":
    main()
