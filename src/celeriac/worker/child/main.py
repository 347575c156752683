"""A child process: sets itself up and runs jobs until the node is done with it.

Children started by exec: a fresh interpreter that imports the app again, for apps that may not be forked.

What a forked child inherits in memory, an exec'ed one gets as descriptors and one environment variable.
"""

from __future__ import annotations

import inspect
import logging
import mmap
import os
import signal
import socket
import sys
from collections.abc import Mapping
from functools import partial
from types import FrameType
from typing import NoReturn

import msgspec
from msgspec import Struct

from celeriac.model.context import RunEnvironment
from celeriac.model.errors import ImproperlyConfigured
from celeriac.model.ports import Clock
from celeriac.model.run import Runnable
from celeriac.pools.pool import facts_of, records_of
from celeriac.pools.prefork import SOFT_SIGNAL, Allowance, Host, MarkOf, Sockets
from celeriac.pools.slot_table import RECORD_BYTES, Marks
from celeriac.pools.slots import Stand
from celeriac.pools.threads import ThreadsHost
from celeriac.wire.ipc import JobFrame
from celeriac.worker.child.env import Env
from celeriac.worker.child.execute import JobSeat
from celeriac.worker.config import Home, WorkerConfig
from celeriac.worker.log.configure import name_in_log, setup_logging
from celeriac.worker.process import die_with_parent, name_process, prefer_for_oom

_ENDING = (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT, signal.SIGHUP)


def make_env(config: WorkerConfig, tasks: Mapping[str, Runnable], clock: Clock | None = None) -> Env:
    """What all runs of this process share."""
    place = RunEnvironment(
        hostname=config.hostname,
        loglevel=getattr(logging, config.loglevel.upper(), logging.WARNING),
        logfile=config.logfile,
        time_limit_s=config.policy.time_limit_s,
        soft_time_limit_s=config.policy.soft_time_limit_s,
    )
    return Env(place, config.results, tasks=tasks, clock=clock)


def map_marks(fd: int, offset: int, size: int) -> Marks:
    """The marks of all children, in shared memory."""
    return Marks(mmap.mmap(fd, size, mmap.MAP_SHARED, offset=offset), size // RECORD_BYTES)


class Post(Struct, frozen=True):
    """Where a child stands."""

    place: int
    """Its number to the owner of processes and in logs."""
    pool: str
    record: int
    """The first of its slots' records in the marks."""


def be_child(
    post: Post, parent_pid: int, sockets: Sockets, marks: Marks, tasks: Mapping[str, Runnable], config: WorkerConfig
) -> None:
    """Be the child of this post, whose pool is one of `config.policy.pools`; returns when the node says leave."""
    die_with_parent(parent_pid)
    name_process(f"celeriac-{post.place + 1}")
    prefer_for_oom()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    allowance = Allowance(config.tasks_per_child_max, config.memory_per_child_max_kib)
    env = make_env(config, tasks)
    facts = facts_of(next(pool for pool in config.policy.pools if pool.name == post.pool))
    if facts.by_signal:
        _serve_alone(sockets, MarkOf(marks, post.record), tasks, env, allowance)
        return
    # Limits and terminations come as orders. What a terminal or a service manager sends to every process of the group
    # is for the main process to decide.
    for signum in (*_ENDING, SOFT_SIGNAL):
        signal.signal(signum, _unheeded)
    stand = Stand(marks, post.record, records_of(facts), facts.slots_per_child)
    if post.pool == "asyncio":
        from celeriac.pools.asyncio import AsyncioHost, Bench

        bench = Bench(partial(JobSeat, tasks, env), partial(_is_coroutine, _coroutines_of(tasks)))
        host: AsyncioHost | ThreadsHost = AsyncioHost(sockets, stand, bench, allowance)
    else:
        host = ThreadsHost(sockets, stand, partial(JobSeat, tasks, env), allowance)
    env.on_started = host.keep
    host.serve()


def _serve_alone(sockets: Sockets, mark: MarkOf, tasks: Mapping[str, Runnable], env: Env, allowance: Allowance) -> None:
    """One job at a time, which has the process to itself."""
    seat = JobSeat(tasks, env)
    host = Host(sockets, mark, seat.perform, seat.break_in, allowance)
    env.on_started = host.keep
    seat.waiting = host.waiting

    def on_end(signum: int, _frame: FrameType | None) -> None:
        # A terminal or a service manager signals every process of the group: what that means is for the main process
        # to decide, which lets running tasks finish. Only a task that is to be terminated ends by it.
        if host.is_asked_to_stop():
            signal.signal(signum, signal.SIG_DFL)
            os.kill(os.getpid(), signum)

    for signum in _ENDING:
        signal.signal(signum, on_end)
    host.serve()


def _unheeded(_signum: int, _frame: FrameType | None) -> None:
    """Unlike a signal that is ignored, this is not inherited by programs that a task starts."""


def _coroutines_of(tasks: Mapping[str, Runnable]) -> frozenset[str]:
    """The names of tasks whose bodies are coroutine functions."""
    return frozenset(name for name, task in tasks.items() if inspect.iscoroutinefunction(getattr(task, "run", None)))


def _is_coroutine(names: frozenset[str], job: JobFrame) -> bool:
    """True if this job's body runs on the loop; else, and for hooks alone, it is a thread that runs it."""
    return job.message.task in names and job.conclude is None


_ENVIRONMENT = "CELERIAC_CHILD"


class ChildSpec(Struct, frozen=True):
    """Which child, and its descriptors."""

    post: Post
    parent_pid: int
    data_fd: int
    control_fd: int
    marks_fd: int
    marks_offset: int
    marks_bytes: int


class _Orders(Struct, frozen=True):
    spec: ChildSpec
    config: WorkerConfig


def exec_child(config: WorkerConfig, spec: ChildSpec) -> NoReturn:
    """Replace this (forked) process by a child of its own making; never returns."""
    try:
        for fd in (spec.data_fd, spec.control_fd, spec.marks_fd):
            os.set_inheritable(fd, True)
        environment = dict(os.environ)
        environment[_ENVIRONMENT] = msgspec.json.encode(_Orders(spec, config)).decode()
        argv = [sys.executable, "-m", "celeriac", "-A", config.app_path]
        if config.workdir:
            argv += ["--workdir", config.workdir]
        os.execve(sys.executable, [*argv, "worker-child"], environment)  # noqa: S606 - our own program
    finally:
        os._exit(71)


def run_exec_child(home: Home) -> int:
    """Be the child that the environment describes; its exit code. For the hidden verb ``worker-child``."""
    text = os.environ.pop(_ENVIRONMENT, "")
    if not text:
        raise ImproperlyConfigured("worker-child is started by a worker, never by hand; use: celeriac worker")
    orders = msgspec.json.decode(text, type=_Orders)
    spec, config = orders.spec, orders.config
    post = spec.post
    setup_logging(config, name_in_log(post.pool, post.place), post.place + 1)
    tasks = home.load_tasks()
    marks = map_marks(spec.marks_fd, spec.marks_offset, spec.marks_bytes)
    os.close(spec.marks_fd)
    sockets = Sockets(socket.socket(fileno=spec.data_fd), socket.socket(fileno=spec.control_fd))
    be_child(post, spec.parent_pid, sockets, marks, tasks, config)
    return 0
