"""The remote debugger, which `celeriac.contrib.rdb` makes public."""

from __future__ import annotations

import errno
import logging
import multiprocessing
import os
import pdb  # noqa: T100 - this module is the debugger
import socket
import sys
from contextlib import suppress
from types import FrameType

log = logging.getLogger("celeriac.worker")

_PORT = 6899
_PORTS_TRIED = 100


class Rdb(pdb.Pdb):
    """A `pdb.Pdb` that listens on a port, and blocks until a client such as telnet or nc has connected.

    Whoever connects can run any code in this process; there is no password.

    Args:
        host: The address to listen on. Defaults to ``CELERY_RDB_HOST``, or 127.0.0.1.
        port: The first port to try. Defaults to ``CELERY_RDB_PORT``, or 6899. A child of a worker adds its number.
        port_search_limit: How many ports to try.

    Raises:
        OSError: None of the ports is free.
    """

    def __init__(self, host: str | None = None, port: int | None = None, port_search_limit: int = _PORTS_TRIED) -> None:
        self.host = host or os.environ.get("CELERY_RDB_HOST") or "127.0.0.1"
        first = int(os.environ.get("CELERY_RDB_PORT") or _PORT) if port is None else port
        first += getattr(multiprocessing.current_process(), "index", -1) + 1
        with _listen(self.host, range(first, first + port_search_limit)) as server:
            self.port: int = server.getsockname()[1]
            text = "Remote Debugger:%d: Ready to connect: telnet %s %d"
            log.warning(text, self.port, self.host, self.port, extra={"action": "debugger_waiting"})
            client, _ = server.accept()
        with client:  # the files keep the connection open
            self._files = client.makefile("r", errors="replace"), client.makefile("w", errors="backslashreplace")
        super().__init__(stdin=self._files[0], stdout=self._files[1], nosigint=True)

    def do_continue(self, arg: str) -> bool | None:
        """Continue to the next breakpoint. If there is none, end the session."""
        if not self.get_all_breaks():
            self._disconnect()
        return super().do_continue(arg)

    def do_quit(self, arg: str) -> bool | None:
        """End the session, and let the task continue."""
        self.clear_all_breaks()
        return self.do_continue(arg)

    do_c = do_cont = do_continue
    do_q = do_exit = do_EOF = do_quit  # noqa: N815 - the name that `cmd` looks for

    def cmdloop(self, intro: object = None) -> None:
        """Read commands. A broken connection ends the session instead of failing the task."""
        try:
            super().cmdloop(intro)
        except ConnectionError:
            self.do_quit("")

    def _disconnect(self) -> None:
        for file in self._files:
            with suppress(OSError):  # the client has already gone
                file.close()
        self.stdout = sys.stdout
        log.warning("Remote Debugger:%d: Session ended.", self.port, extra={"action": "debugger_ended"})


def _listen(host: str, ports: range) -> socket.socket:
    for port in ports:
        try:
            return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
        except OSError as exc:
            if exc.errno != errno.EADDRINUSE:
                raise
    raise OSError(errno.EADDRINUSE, f"no free port from {ports.start} to {ports.stop - 1}; set CELERY_RDB_PORT")


def set_trace(frame: FrameType | None = None) -> None:
    """Wait for a client, and stop in `frame` or in the caller. Time limits continue to run."""
    Rdb().set_trace(frame or sys._getframe(1))  # noqa: SLF001 - documented, in spite of its name
