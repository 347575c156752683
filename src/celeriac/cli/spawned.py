"""The entry point of a worker's node or child that is not forked. `celeriac.worker.spawning` starts it.

Such a process is a new interpreter, and inherits no objects from the worker's main process. Its first message therefore
brings a `Launch`, which has the worker's configuration and the pickled settings, together with some file descriptors.
The process imports the app again, applies those settings, and then runs as the node or as a child.
"""

from __future__ import annotations

import os
import pickle
import sys
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from multiprocessing.spawn import prepare
from types import FunctionType
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

from msgspec.structs import replace

from celeriac._core.model.errors import CeleriacError, CeleriacWarning, NoEffectWarning
from celeriac._core.pools.hosts import Sockets
from celeriac._core.runtime.known_servers import map_known_servers
from celeriac._core.runtime.patching import suspend_patch
from celeriac._core.system.channels import open_socket
from celeriac._core.system.processes import ignore_signal, kill_group_with_writer, parent_descriptor, run_and_exit
from celeriac._core.system.signals import Signals, set_handler
from celeriac._core.system.sockets import wait_readable
from celeriac._core.system.terminal import prepare_streams
from celeriac._settings.serializers import key_ring_names
from celeriac.app.worker import AppWorker
from celeriac.cli.failure import CommandError, to_command_error
from celeriac.cli.invocation import Invocation, import_app, load_tasks
from celeriac.worker.autoreload import Reloader, import_requested_modules
from celeriac.worker.child.main import map_slot_table, run_child
from celeriac.worker.ipc import ProcessChannel, StartProcess
from celeriac.worker.node.main import EXIT_FATAL, node_main
from celeriac.worker.process import STOP_SIGNALS, install_debugger_signal
from celeriac.worker.spawning import Launch, pickle_each

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

_LAUNCH_WAIT_S = 60.0
_IMPORT_HINT = (
    "Each process of this worker imports the app again. Move what works only once, such as binding a port, to a "
    "receiver of worker_init. With --uid, let that user read the code."
)


class _ChildFiles(NamedTuple):
    """The descriptors that come with a child's first message."""

    data: int
    control: int
    """`data` and `control` are the child's two sockets to the node."""
    slot_table: int
    """The shared memory in which the child records its running tasks."""
    lifeline: int | None = None
    """The reading end of a pipe that closes when the supervisor dies. None on Windows."""


def main() -> NoReturn:
    """Run this process in the role that its parent names, and exit."""
    run_and_exit(_run, is_spawned=True)


def _run() -> int:
    prepare_streams()
    warnings.simplefilter("ignore", NoEffectWarning)  # the main process has shown them

    channel = ProcessChannel[StartProcess](parent_descriptor())
    for signum in (*STOP_SIGNALS, Signals.SIGHUP):
        set_handler(signum, ignore_signal)  # they may be sent to all processes, and the supervisor decides
    install_debugger_signal()

    wait_readable([channel.fileno()], _LAUNCH_WAIT_S)
    received = channel.receive()
    assert received is not None
    # The last descriptor is the shared memory in which the worker's processes list the servers of a cluster.
    message, (*descriptors, known_servers_fd) = received
    map_known_servers(known_servers_fd)
    os.close(known_servers_fd)

    launch: Launch = pickle.loads(message.launch)
    # `files` is None if this process is the node, and is set if it is a child.
    files = None if launch.child is None else _ChildFiles(*descriptors)
    if files is not None and files.lifeline is not None:
        # Have this process, and all that it starts, killed if the supervisor dies. That is arranged before the import,
        # which may be slow and may start programs.
        kill_group_with_writer(files.lifeline)
        os.close(files.lifeline)

    try:
        with _advising_on_import():
            app = _import_app(launch)
        if files is None:
            worker = _make_worker(app, launch, *descriptors)
            # The node runs without the patch of gevent or eventlet. The patch is not applied again when `node_main`
            # returns, because a thread that ended under the patch would have another identifier than it began with.
            suspend_patch(launch.config.green_pool)
            tasks = app._celeriac.load_tasks()
            return node_main(
                worker, tasks, channel.detach(), launch.parent_pid, was_running=launch.was_running, check=launch.check
            )
    except (CommandError, CeleriacError) as exc:
        (exc if isinstance(exc, CommandError) else to_command_error(exc)).show()
        return EXIT_FATAL

    _run_child(app, launch, files)
    return 0


def _run_child(app: Celeriac, launch: Launch, files: _ChildFiles) -> None:
    assert launch.child is not None
    position, table = launch.child

    # This process has read the encryption keys itself, and they may be newer than those of the main process. The list
    # of accepted content names the set of keys that may decrypt, so the name of this process's set is added.
    results = launch.config.results
    results = replace(results, accept=(*results.accept, *key_ring_names(app.conf)))

    slot_table = map_slot_table(files.slot_table, table.offset, table.size)
    os.close(files.slot_table)
    run_child(
        position,
        parent_pid=launch.parent_pid,
        sockets=Sockets(open_socket(files.data), open_socket(files.control)),
        slot_table=slot_table,
        tasks=app._celeriac.load_tasks(),
        config=replace(launch.config, results=results),
    )


@contextmanager
def _advising_on_import() -> Iterator[None]:
    """Name the likely causes of a failed import. The same import has succeeded in the main process."""
    try:
        yield
    except CommandError as exc:
        raise CommandError(exc.message, _IMPORT_HINT, details=exc.details) from exc
    except PermissionError as exc:
        raise CommandError(f"The worker's app cannot be read: {exc}", _IMPORT_HINT) from exc


def _import_app(launch: Launch) -> Celeriac:
    if launch.config.workdir:
        os.chdir(launch.config.workdir)

    # `prepare` may import the program's main module again. That import must not start another worker.
    AppWorker._is_forbidden = True  # noqa: SLF001 - not for applications
    prepare(launch.program)
    _rename_main_definitions()
    config_module = os.environ.get("CELERY_CONFIG_MODULE", "")  # --config is exported there
    app = import_app(Invocation(launch.app_path, app_source="the worker's app", config=config_module, quiet=True))

    unread = _adopt_settings(app, launch.settings)
    load_tasks(app)
    # A setting that could not be passed on is no problem if the imports in this process have set it too.
    if unread := unread.difference(app.conf.without_defaults()):
        text = f"the settings {sorted(unread)} cannot be pickled for the worker's processes; set them at import"
        warnings.warn(text, CeleriacWarning, stacklevel=1)

    if launch.config.pool_restarts:
        import_requested_modules()
    AppWorker._is_forbidden = False  # noqa: SLF001 - as above
    return app


def _adopt_settings(app: Celeriac, settings: Mapping[str, bytes | None]) -> set[str]:
    """Apply what the main process has changed since its import. Return the names whose values cannot be read.

    `settings` has the pickle of each setting of the main process, or None for a value that could not be pickled.
    """
    own = app.conf.without_defaults()
    own_pickles = pickle_each(own)

    unread: set[str] = set()
    for name, pickled in settings.items():
        if pickled is None:
            unread.add(name)
        elif pickled != own_pickles.get(name):  # an object that was not changed is not replaced by a copy
            try:
                value = pickle.loads(pickled)
                is_changed = name not in own or bool(own[name] != value)
            except Exception:  # noqa: BLE001 - such as a class that only the main program's own run defines
                unread.add(name)
                continue
            if is_changed:
                app.conf[name] = value
    return unread


def _rename_main_definitions() -> None:
    """Set the module of the main program's classes and functions back to ``__main__``.

    `multiprocessing` imports the main module under the name ``__mp_main__``. Stored exceptions and pickled results name
    the module of their class, and clients know that module only as ``__main__``.
    """
    for value in vars(sys.modules["__main__"]).values():
        # isinstance would evaluate lazy proxies.
        if issubclass(type(value), (type, FunctionType)) and getattr(value, "__module__", "") == "__mp_main__":
            value.__module__ = "__main__"


def _make_worker(app: Celeriac, launch: Launch, modules_fd: int = -1) -> AppWorker:
    """Rebuild the supervisor's `AppWorker` object in the node, and create the app's bootsteps for it.

    The supervisor's object has no bootsteps in this case. `modules_fd` is the file in which the node lists the modules
    that the main process is to import after a restart, or -1 if there is none.
    """
    options: dict[str, Any] = {}
    for name, encoded in launch.options.items():
        if encoded is not None:
            with suppress(AttributeError):  # a class that only the main program's own run defines
                options[name] = pickle.loads(encoded)
    config = launch.config
    # `celeriac.worker.spawning` sends the worker's class among the options, under the empty name.
    worker: AppWorker = options.pop("", AppWorker)._restore(app, config.hostname, options)  # noqa: SLF001 - as above
    worker.main_pid = launch.parent_pid
    worker.reloader = Reloader(config.workdir, config.loaded_at, modules_fd)
    worker.reloader.main_pid = launch.parent_pid
    worker.create_bootsteps(config, app._celeriac.load_tasks())
    return worker
