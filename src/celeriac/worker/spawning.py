"""The start of the node and the children where there is no fork.

Each is a new interpreter that imports the app again. Its first message holds what a forked process would inherit: the
worker's configuration, and the settings that are plain data. `celeriac.cli.spawned` is its entry point.
"""

from __future__ import annotations

import marshal
import os
import pickle
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from multiprocessing.spawn import get_preparation_data
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from celeriac.model.errors import ImproperlyConfigured
from celeriac.system.channels import socket_pair
from celeriac.system.processes import spawn
from celeriac.worker.child.main import ChildPosition
from celeriac.worker.config import WorkerConfig
from celeriac.worker.ipc import FromNode, ProcessChannel, ShareSlotTable, StartProcess
from celeriac.worker.steps.controller import WorkController

_PROGRAM = "import sys; sys.path[:] = sys.argv[2:]; from celeriac.cli.spawned import main; main()"


class Launch(Struct, frozen=True):
    """What a spawned process needs to know. Values are encoded one by one, and those that cannot be are left out."""

    config: WorkerConfig
    parent_pid: int
    app_path: str
    program: dict[str, Any]
    """The arguments, and the main module if it has to be imported, for `multiprocessing.spawn.prepare`."""
    settings: dict[str, bytes]
    """In the format of `marshal`, which takes only plain data."""
    options: dict[str, bytes]
    """The worker's options, and its class under an empty name. They are pickled."""
    child: tuple[ChildPosition, ShareSlotTable] | None = None
    """None for the node."""


class ProcessStarter:
    """The supervisor's way to start processes without fork.

    Raises:
        ImproperlyConfigured: Another process could not import the app.
    """

    def __init__(self, worker: WorkController) -> None:
        app_path = worker.config.app_path or _find_path(worker)
        is_own_program = bool(app_path) and not worker.config.app_path
        wanted = ("sys_argv", "init_main_from_name", "init_main_from_path") if is_own_program else ("sys_argv",)
        program = {name: value for name, value in get_preparation_data("").items() if name in wanted}
        if app_path.startswith("__main__:") and len(program) == 1:
            raise _not_importable()
        settings = _encode_each(marshal.dumps, worker.app.conf.without_defaults())
        options = _encode_each(pickle.dumps, {**worker.options, "": type(worker)})
        self._launch = Launch(worker.config, os.getpid(), app_path, program, settings, options)
        self._kept: dict[int, ExitStack] = {}
        """Copies of each child's own sockets. Windows resets the connections of a process that dies, which would discard
        the outcomes that the node has not read yet."""

    def start_node(self) -> tuple[int, ProcessChannel[FromNode]]:
        """Start a node, and return its process id and the channel to it."""
        pid, channel = _start("celeriac-node")
        channel.send(StartProcess(pickle.dumps(self._launch)))
        return pid, channel

    def start_child(
        self, position: ChildPosition, slot_table_at: tuple[int, int, int]
    ) -> tuple[int, socket.socket, socket.socket]:
        """Start a child, and return its process id and the node's ends of its data and control sockets."""
        fd, offset, size = slot_table_at
        self._kept.pop(position.index, ExitStack()).close()  # the node is done with the last child of this index
        kept = self._kept[position.index] = ExitStack()
        data, control = ([kept.enter_context(sock) for sock in socket_pair()] for _ in range(2))
        pid, channel = _start(f"celeriac-{position.index + 1}")
        kept.callback(channel.close)
        launch = replace(self._launch, child=(position, ShareSlotTable(offset, size)))
        channel.send(StartProcess(pickle.dumps(launch)), [data[1].fileno(), control[1].fileno()], [fd])
        return pid, data[0], control[0]

    def close(self) -> None:
        """Close the sockets of the children, which have all ended."""
        while self._kept:
            self._kept.popitem()[1].close()


def _start(title: str) -> tuple[int, ProcessChannel[Any]]:
    flags = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]  # noqa: SLF001 - as multiprocessing does
    pid, fd = spawn([*flags, "-c", _PROGRAM, title, *map(str, sys.path)])
    return pid, ProcessChannel(fd, pid)


def _encode_each(encode: Callable[[Any], bytes], values: Mapping[str, Any]) -> dict[str, bytes]:
    encoded: dict[str, bytes] = {}
    for name, value in values.items():
        with suppress(Exception):  # pickle raises many kinds
            encoded[name] = encode(value)
    return encoded


def _find_path(worker: WorkController) -> str:
    """Return ``module:name`` for an app that ``-A`` has not named, or "" for the default app."""
    for name, module in sorted(sys.modules.items(), key=lambda item: item[0] == "__main__"):
        if name.partition(".")[0] not in ("celeriac", "celery", "__mp_main__"):
            for attribute, value in tuple(getattr(module, "__dict__", {}).items()):
                if value is worker.app:
                    return f"{name}:{attribute}"
    if worker.app.main != "default":
        raise _not_importable()
    return ""


def _not_importable() -> ImproperlyConfigured:
    return ImproperlyConfigured(
        "this system cannot fork, so the worker's processes must import the app; "
        "assign it to a name at the top level of a module, and start the worker with: celeriac -A MODULE worker"
    )
