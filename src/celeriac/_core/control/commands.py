"""The declarations of all remote control commands.

The node, the client methods and the command line all read these declarations. `celeriac._core.control.messages` and
`celeriac._core.control.client` encode and send the requests.

A command reaches only the workers that are running, and most commands change only their memory. The next deployment
undoes such a change, although every worker has confirmed it. So each command that changes something declares its
`Lifetime`, which the command line shows in its help and after the replies.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf, nan
from typing import Any, Literal

from msgspec import Struct

from celeriac._core.model.advice.tolerance import is_tolerant
from celeriac._core.rules.flags import flag_of
from celeriac._core.rules.options import nearest

Kind = Literal["inspect", "control"]
"""The kind of a command: `inspect` commands only read, and `control` commands change something."""

_SHOWN_MAX = 200
"""Invalid values are cut to this length in messages, because the sender controls their length."""


class BadArguments(ValueError):
    """A command received a missing, unknown or invalid argument. The message names it."""


class Argument(Struct, frozen=True):
    """One argument of a command."""

    name: str
    kind: Literal["text", "texts", "flag", "number", "pairs", "data"]
    """The type of the value.

    `text` is a string, `texts` a list of strings and `flag` a boolean. `pairs` maps names to one or more values each,
    and `data` is not validated.
    """
    help: str = ""
    default: Any = None
    is_required: bool = False
    is_option: bool = False
    """Whether the command line takes it as an option instead of a positional argument."""
    is_hidden: bool = False
    """Whether the argument is internal and not offered to users."""


class EndsWithWorker(Struct, frozen=True):
    """The lifetime of a change that only the workers which have received the command remember."""

    change: str
    """What ends, as the subject of a sentence, such as "The new rate"."""
    lasting_way: str
    """A sentence that says how to make a change that lasts. The names of options and settings are in backticks."""

    @property
    def note(self) -> str:
        """The sentences that tell a user both."""
        return f"{self.change} ends with the worker. {self.lasting_way}"


Lifetime = Literal["momentary", "stored"] | EndsWithWorker
"""How long the effect of a command lasts.

A `momentary` command makes the worker do something once, and leaves nothing that it could forget. The effect of a
`stored` command is kept in the broker or the state store. If there is no store for a revocation, its sender is warned.
"""


class Command(Struct, frozen=True):
    """A remote control command. Its name and its argument names are Celery's."""

    name: str
    kind: Kind
    help: str
    arguments: tuple[Argument, ...] = ()
    aliases: tuple[str, ...] = ()
    is_visible: bool = True
    """Whether the command is listed in help texts."""
    lifetime: Lifetime | None = None
    """How long the effect lasts. It is None for a command that only reads, and for one that an app defines."""


_SAFE = Argument(
    "safe", "flag", "Show the arguments' repr from the message instead of their values.", False, is_hidden=True
)
_IDS = Argument("task_id", "texts", "Task ids.", is_required=True)
_SIGNAL = Argument("signal", "text", "Signal to terminate the task with.", "SIGTERM", is_option=True)
_TERMINATE = Argument("terminate", "flag", "Terminate the task if it is running.", False, is_option=True)
_STORED = Argument(
    "stored", "flag", "The sender has already recorded the revocation in the broker.", None, is_hidden=True
)
"""None if the sender has recorded nothing, as Celery's clients do, and False if it has recorded only a part."""
_TASK_NAME = Argument("task_name", "text", "Name of the task.", is_required=True)
_QUEUE = Argument("queue", "text", "Name of the queue.", is_required=True)
_BY = Argument("n", "number", "Number of children.", 1)

_POOL_SIZE = EndsWithWorker("The new size", "To keep it, start the worker with `--concurrency`.")
_BY_ID = "Keep the ids of the calls and revoke those, with `app.control.revoke(ids)` or `celeriac control revoke ID`."

_DECLARED = (
    Command("ping", "inspect", "Check which workers are alive."),
    Command("active", "inspect", "List running tasks.", (_SAFE,), ("dump_active",)),
    Command(
        "reserved", "inspect", "List tasks that a worker has reserved but not started.", (_SAFE,), ("dump_reserved",)
    ),
    Command(
        "scheduled",
        "inspect",
        "List tasks with a future ETA in the worker's queues.",
        (_SAFE,),
        ("dump_schedule",),
    ),
    Command("revoked", "inspect", "List the ids of revoked tasks that the worker knows.", (), ("dump_revoked",)),
    Command(
        "registered",
        "inspect",
        "List the registered tasks.",
        (
            Argument("taskinfoitems", "texts", "Attributes of the tasks to show, such as rate_limit."),
            Argument("builtins", "flag", "Include built-in tasks.", False, is_option=True),
        ),
        ("dump_tasks",),
    ),
    Command("stats", "inspect", "Show statistics: task counts, processes, memory and uptime."),
    Command("active_queues", "inspect", "List the queues that a worker consumes from."),
    Command(
        "query_task",
        "inspect",
        "Show which workers hold these tasks and whether they are running.",
        (Argument("ids", "texts", "Task ids.", is_required=True),),
    ),
    Command(
        "stack",
        "inspect",
        "Show where a running task is now, without disturbing it.",
        (Argument("task_id", "text", "Task id.", is_required=True),),
    ),
    Command("report", "inspect", "Show a worker's versions and settings as text."),
    Command(
        "conf",
        "inspect",
        "Show a worker's settings, without secrets.",
        (Argument("with_defaults", "flag", "Include default values.", False, is_option=True),),
        ("dump_conf",),
    ),
    Command("clock", "inspect", "Show a worker's logical clock."),
    Command("memsample", "inspect", "Sample the memory use of the node process. stats has that of each process."),
    Command(
        "memdump",
        "inspect",
        "Show earlier memory samples and the current memory use.",
        (Argument("samples", "number", "Number of earlier samples.", 10),),
    ),
    Command(
        "objgraph",
        "inspect",
        "Draw a graph of objects in memory; Celery workers only.",
        (
            Argument("type", "text", "Class name of the objects.", "Request"),
            Argument("num", "number", "Maximum number of objects.", 200),
            Argument("max_depth", "number", "Maximum depth.", 10),
        ),
    ),
    Command(
        "hello",
        "inspect",
        "Exchange state with a starting worker.",
        (
            Argument("from_node", "text", "Name of the starting worker.", is_required=True),
            Argument("revoked", "data", "Revoked ids that it knows."),
            Argument("stored", "flag", "It reads revocations from the store.", False, is_hidden=True),
        ),
        is_visible=False,
        lifetime="stored",
    ),
    Command(
        "working_for",
        "inspect",
        "List the ids of the work that is running or reserved in the name of a call.",
        (Argument("task_id", "text", "Id of the call. Without it, all work is listed."),),
        is_visible=False,
    ),
    Command(
        "spared",
        "inspect",
        "Say of each running or reserved task why a filter must not stop it, such as an undo.",
        is_visible=False,
    ),
    Command("shutdown", "control", "Shut down workers after their running tasks finish.", lifetime="momentary"),
    Command(
        "revoke",
        "control",
        "Revoke tasks so that they do not run.",
        (_IDS, _TERMINATE, _SIGNAL, _STORED),
        lifetime="stored",
    ),
    Command(
        "terminate",
        "control",
        "Revoke tasks and terminate those that are running.",
        (
            Argument("signal", "text", "Signal to terminate the task with, such as SIGTERM.", is_required=True),
            _IDS,
            _STORED,
        ),
        lifetime="stored",
    ),
    Command(
        "terminate_and_keep",
        "control",
        "Terminate running tasks, and keep them for a retry.",
        (_IDS,),
        lifetime="stored",
    ),
    Command(
        "revoke_by_stamped_headers",
        "control",
        "Compatibility package only: revoke by stamp.",
        (
            Argument("headers", "pairs", "Stamps, such as customer=acme.", is_required=True),
            _TERMINATE,
            _SIGNAL,
        ),
        lifetime=EndsWithWorker("A revocation by stamp", _BY_ID),
    ),
    Command(
        "time_limit",
        "control",
        "Change the time limits for future runs of a task.",
        (
            _TASK_NAME,
            Argument("soft", "number", "Seconds until SoftTimeLimitExceeded is raised in the task."),
            Argument("hard", "number", "Seconds until the task is killed."),
        ),
        lifetime=EndsWithWorker(
            "The change of the limits", "To keep it, set the task's options `soft_time_limit` and `time_limit`."
        ),
    ),
    Command(
        "rate_limit",
        "control",
        "Change the rate limit of a task.",
        (_TASK_NAME, Argument("rate_limit", "text", "Such as 10/m; 0 for none.", is_required=True)),
        lifetime=EndsWithWorker(
            "The new rate",
            "To keep it, set the task's option `rate_limit`, or change a global rate with `celeriac limits set`.",
        ),
    ),
    Command("read_pauses", "control", "Read which tasks are paused.", is_visible=False, lifetime="momentary"),
    Command(
        "add_consumer",
        "control",
        "Start consuming from a queue.",
        (
            _QUEUE,
            Argument("exchange", "text", "Exchange to bind the queue to (Redis and RabbitMQ)."),
            Argument("exchange_type", "text", "Type of the exchange.", "direct"),
            Argument("routing_key", "text", "Routing key of the binding."),
            Argument("options", "data", "Accepted for compatibility with Celery.", is_hidden=True),
        ),
        lifetime=EndsWithWorker("The change of the queues", "To keep it, start the worker with `--queues`."),
    ),
    Command(
        "cancel_consumer",
        "control",
        "Stop consuming from a queue; reserved tasks still run.",
        (_QUEUE,),
        lifetime=EndsWithWorker(
            "The change of the queues",
            "To keep it, start the worker with `--exclude-queues`, or stop all workers from consuming the queue with "
            "`celeriac queues pause`.",
        ),
    ),
    Command(
        "enable_events",
        "control",
        "Start sending task events.",
        lifetime=EndsWithWorker("The change", "To keep it, turn on the setting `worker_send_task_events`."),
    ),
    Command(
        "disable_events",
        "control",
        "Stop sending task events.",
        lifetime=EndsWithWorker(
            "The change",
            "To keep it, turn off `worker_send_task_events`, and start the worker without `--task-events`.",
        ),
    ),
    Command("heartbeat", "control", "Send a heartbeat event at once.", lifetime="momentary"),
    Command("pool_grow", "control", "Add processes or slots to the pool.", (_BY,), lifetime=_POOL_SIZE),
    Command("pool_shrink", "control", "Remove processes or slots from the pool.", (_BY,), lifetime=_POOL_SIZE),
    Command(
        "pool_restart",
        "control",
        "Restart the worker gracefully; needs worker_pool_restarts.",
        (
            Argument("modules", "texts", "Modules to import."),
            Argument("reload", "flag", "Celery workers: also reload imported modules.", False, is_option=True),
            Argument("reloader", "data", "Function that reloads modules.", is_hidden=True),
        ),
        lifetime=EndsWithWorker("The import of further modules", "To keep it, list them in the setting `imports`."),
    ),
    Command(
        "autoscale",
        "control",
        "Set the bounds of a worker started with --autoscale.",
        (
            Argument("max", "number", "Maximum size of the pool."),
            Argument("min", "number", "Minimum size of the pool."),
        ),
        lifetime=EndsWithWorker("The change of the bounds", "To keep it, give them to the worker's `--autoscale`."),
    ),
    Command(
        "election",
        "control",
        "Elect a worker to perform an action; Celery workers only.",
        (
            Argument("id", "text", "Id of the election."),
            Argument("topic", "text", "Topic of the election."),
            Argument("action", "data", "Action for the elected worker."),
        ),
        is_visible=False,
        lifetime="momentary",
    ),
)

COMMANDS: Mapping[str, Command] = {command.name: command for command in _DECLARED}
"""All commands by name, in display order."""

_ALIASES: Mapping[str, Command] = {alias: command for command in _DECLARED for alias in command.aliases}


def find_command(name: str) -> Command | None:
    """Return the command with this name or alias, or None."""
    return COMMANDS.get(name) or _ALIASES.get(name)


def check_can_send(name: str) -> None:
    """Refuse to send a revocation by stamp, unless the process has imported the compatibility package.

    The workers would confirm it, and their successors would run the revoked tasks. Workers still obey the command,
    because programs that are written for Celery send it.

    Raises:
        NotImplementedError: The command is refused. The message names revocation by id.
    """
    if name == "revoke_by_stamped_headers" and not is_tolerant():
        raise NotImplementedError(
            f"{name} is refused, because workers forget it when they restart, and then run the revoked tasks. {_BY_ID}"
        )


def commands_of(kind: Kind) -> list[Command]:
    """Return the visible commands of one kind."""
    return [command for command in _DECLARED if command.kind == kind and command.is_visible]


def checked_arguments(command: Command, given: Mapping[str, Any]) -> dict[str, Any]:
    """Validate the given arguments of a command and fill in the defaults.

    Raises:
        BadArguments: An argument is unknown, missing or invalid.
    """
    declared = {argument.name: argument for argument in command.arguments}
    for name in given:
        if name not in declared:
            near = nearest(name, declared, is_wrong=True)
            known = f"; did you mean {near!r}?" if near else f"; it takes {', '.join(declared) or 'no arguments'}"
            raise BadArguments(f"{command.name} has no argument {name!r}{known}")

    settled: dict[str, Any] = {}
    for argument in command.arguments:
        value = given.get(argument.name)
        if value is None:
            if argument.is_required:
                raise BadArguments(f"{command.name} needs {argument.name!r}: {argument.help}")
            value = argument.default
        else:
            value = check_argument(command, argument, value)
        settled[argument.name] = [] if value is None and argument.kind == "texts" else value
    return settled


def check_argument(command: Command, argument: Argument, value: Any) -> Any:
    """Convert a value to the argument's type. Celery's clients sometimes send strings for other types.

    Raises:
        BadArguments: The value cannot be converted.
    """
    wrong = f"{command.name}: {argument.name}={str(value)[:_SHOWN_MAX]!r} is"
    if argument.kind == "data":
        return value

    if argument.kind == "flag":
        try:
            return flag_of(str(value))
        except ValueError:
            raise BadArguments(f"{wrong} neither true nor false") from None

    if argument.kind == "number":
        try:
            number = float(value) if isinstance(value, (str, int, float)) else nan
        except (ValueError, OverflowError):
            number = nan
        if isinstance(value, bool) or not 0 <= number < inf:
            raise BadArguments(f"{wrong} not a number of 0 or more")
        return int(number) if number.is_integer() else number

    if argument.kind == "text":
        if isinstance(value, (str, int, float)) and not isinstance(value, bool):
            return str(value)
        raise BadArguments(f"{wrong} not text")

    if argument.kind == "pairs":
        return _pairs(value, wrong)

    values = [value] if isinstance(value, str) else value
    if not isinstance(values, (list, tuple)) or not all(isinstance(one, str) for one in values):
        raise BadArguments(f"{wrong} not a list of strings")
    if argument.is_required and not values:
        raise BadArguments(f"{command.name} needs {argument.name!r}: {argument.help}")
    return list(values)


def _pairs(value: Any, wrong: str) -> dict[str, list[Any]]:
    """Convert a mapping, or a list of ``name=value`` strings, to lists of values by name.

    `wrong` is the beginning of the error message, which names the command, the argument and its value.
    """
    if isinstance(value, (list, tuple)):
        pairs: dict[str, list[Any]] = {}
        for text in value:
            name, mark, one = str(text).partition("=")
            if not mark:
                raise BadArguments(f"{wrong} not a list of NAME=VALUE")
            pairs.setdefault(name, []).append(one)
        value = pairs
    if not isinstance(value, dict) or not value or not all(isinstance(name, str) for name in value):
        raise BadArguments(f"{wrong} not a mapping of names and values")
    return {name: list(found) if isinstance(found, (list, tuple)) else [found] for name, found in value.items()}
