"""Run the whole shop without Docker, until Ctrl-C: `python run.py [--port PORT]`.

It starts PostgreSQL in a temporary folder, which it deletes at the end, and then the payment provider, the site, a
worker and the scheduler.
"""

import argparse
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from threading import Thread

from provider import Provider

HERE = Path(__file__).resolve().parent
STOP_TIMEOUT_S = 90


def postgres_programs() -> Path:
    """Return the folder of PostgreSQL's programs, which Debian keeps off the PATH."""
    found = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if found is None:
        sys.exit("initdb was not found. Install the PostgreSQL server, and put its programs on the PATH.")
    return Path(found).resolve().parent


@contextmanager
def postgres() -> Iterator[str]:
    """Run a server that has only a Unix socket, and yield the folder of that socket."""
    programs = postgres_programs()
    user = "nobody" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root
    with tempfile.TemporaryDirectory(prefix="shop-") as folder:

        def run(name: str, *arguments: str) -> None:
            command = [programs / name, "-D", "data", *arguments]
            subprocess.run(command, cwd=folder, user=user, stdout=subprocess.DEVNULL, check=True)

        if user is not None:
            shutil.chown(folder, user)
        run("initdb", "--username=shop", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync")
        run("pg_ctl", "start", "--log=log", "-o", f"-h '' -k {folder}")
        try:
            yield folder
        finally:
            run("pg_ctl", "stop")


@contextmanager
def service(command: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a Python module, and stop it as a service manager would."""
    process = subprocess.Popen([sys.executable, "-u", "-m", *command.split()], cwd=HERE, start_new_session=True)
    try:
        yield process
    finally:
        process.terminate()
        process.wait(STOP_TIMEOUT_S)


def manage(*arguments: str) -> None:
    subprocess.run([sys.executable, "manage.py", *arguments], cwd=HERE, check=True)


def main(port: int) -> None:
    for name in [name for name in os.environ if name.startswith(("PG", "CELERY_", "SHOP_", "DJANGO_"))]:
        del os.environ[name]  # they may point to a real database
    with ExitStack() as stack:
        provider = stack.enter_context(Provider("127.0.0.1", 0))
        Thread(target=provider.serve_forever).start()
        stack.callback(provider.shutdown)
        os.environ.update(
            PGHOST=stack.enter_context(postgres()),
            PGUSER="shop",
            PGDATABASE="postgres",
            SHOP_SECRET_KEY=secrets.token_hex(),
            SHOP_PAYMENT_URL=f"http://127.0.0.1:{provider.server_port}",
        )
        password = secrets.token_hex(6)
        manage("migrate", "--verbosity=0")
        manage("seed", password)
        commands = [
            "celeriac -q -A shop worker --concurrency=4 --loglevel=info",
            "celeriac -q -A shop beat",
            f"gunicorn --bind=127.0.0.1:{port} --log-level=warning",
        ]
        processes = [stack.enter_context(service(command)) for command in commands]
        print(f"The shop is at http://127.0.0.1:{port}/. Log in as ann, with the password {password}.", flush=True)
        while all(process.poll() is None for process in processes):
            time.sleep(0.5)
        sys.exit("A process of the shop has ended; its error is above.")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, default=8000)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    with suppress(KeyboardInterrupt):
        main(parser.parse_args().port)
