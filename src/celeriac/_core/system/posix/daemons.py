"""Detaching a process, changing its user, and supervising other processes."""

from __future__ import annotations

import grp
import os
import posix
import pwd
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress

change_owner = os.chown
execute = os.execve
own_groups = os.getgroups
start_session = os.setsid
unpatched_fork = posix.fork
"""The system's `fork`, also while gevent has replaced `os.fork`. gevent's version would reap the child by itself."""


def detach() -> int:
    """Continue in a new session. The original process exits once the new one has started or failed.

    Returns:
        In the new process, the writing end of a pipe. Write a zero byte to it once the start has succeeded, and the
        original process exits with 0. It prints anything else. In the original process, this function does not return.
    """
    sys.stdout.flush()
    sys.stderr.flush()

    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.close(reader)
        os.setsid()
        return writer

    # If the pipe is closed without that byte, the new process has failed.
    os.close(writer)
    while text := os.read(reader, 4096):
        if text == b"\0":
            os._exit(0)
        os.write(2, text)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    os._exit(max(code, 1))


def user_id(name: str) -> int:
    """Return a user's id. Raises KeyError."""
    return pwd.getpwnam(name).pw_uid


def group_id(name: str) -> int:
    """Return a group's id. Raises KeyError."""
    return grp.getgrnam(name).gr_gid


def primary_group(uid: int) -> int:
    """Return the id of a user's group. Raises KeyError."""
    return pwd.getpwuid(uid).pw_gid


def own_ids() -> tuple[int, int]:
    """Return this process's effective user and group."""
    return os.geteuid(), os.getegid()


def change_ids(uid: int, gid: int) -> None:
    """Change the real, effective and saved ids, and replace root's supplementary groups. A `uid` of -1 keeps the user."""
    if uid >= 0 and os.geteuid() == 0:
        try:
            os.initgroups(pwd.getpwuid(uid).pw_name, gid)
        except KeyError:
            os.setgroups([gid])
    os.setgid(gid)
    if uid >= 0:
        _become(uid)


def take_ids(uid: int, gid: int, groups: Sequence[int]) -> None:
    """Change to the ids that another process of the worker has reported, unless this process has them already.

    The supplementary `groups` are set only if this process is root.
    """
    if (uid, gid) != own_ids():
        if os.geteuid() == 0:
            os.setgroups(groups)
        os.setgid(gid)
        _become(uid)


def _become(uid: int) -> None:
    """Change the user, and replace a ``HOME`` that this user may not enter.

    Libraries look for optional files in ``HOME``. PostgreSQL's client refuses TLS if it may not enter that directory.
    """
    os.setuid(uid)
    if not os.access(os.environ.get("HOME", "/"), os.X_OK):
        try:
            os.environ["HOME"] = pwd.getpwuid(uid).pw_dir
        except KeyError:
            os.environ["HOME"] = "/"


def reap_exited() -> Iterator[tuple[int, int]]:
    """Reap every child that has ended, and yield its process id and wait status."""
    with suppress(ChildProcessError):
        while (reaped := os.waitpid(-1, os.WNOHANG))[0]:
            yield reaped
