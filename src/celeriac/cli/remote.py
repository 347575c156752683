"""Remote control subcommands, generated from their declarations in `celeriac._core.control.commands`.

A remote command is broadcast to the running workers, and the node of each worker replies. Its kind is ``inspect`` or
``control``, and `remote_group` builds the click group of that name. A *custom command* is one that the app's modules
define. The first half of this module has the options and the output that all commands with a broadcast share.
"""

from __future__ import annotations

import json
import sys
import textwrap
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import click
from msgspec import Struct, structs

from celeriac._core.control.client import ControlReplies
from celeriac._core.control.commands import (
    Argument,
    BadArguments,
    Command,
    EndsWithWorker,
    Kind,
    check_argument,
    commands_of,
    find_command,
)
from celeriac._core.rules.wording import counted
from celeriac._core.runtime.plain_text import escape_controls
from celeriac.cli.admin import check_shared
from celeriac.cli.command import CliCommand, OverridableOption, check_command, names_app
from celeriac.cli.failure import (
    EXIT_CONFIG,
    EXIT_FAILED,
    EXIT_UNAVAILABLE,
    EXIT_USAGE,
    NO_REMOTE_CONTROL_HINT,
    CommandError,
)
from celeriac.cli.filters import names_option
from celeriac.cli.find_app import cwd_in_path
from celeriac.cli.invocation import Invocation, import_app, notice, suggest_command
from celeriac.cli.output.as_data import dump
from celeriac.cli.typed_options import Decorator, pass_group, read_group, stacked
from celeriac.worker.control.custom import CUSTOM_COMMANDS, CustomCommand

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

DEFAULT_TIMEOUT_S = 1.0
_TIMEOUT_MAX_S = 3600.0
_NO_REPLY_COMMANDS = frozenset({"shutdown"})
"""Commands that Celery workers execute without replying."""


class RemoteOptions(Struct, frozen=True):
    """The timeout, destination and output format of a remote command."""

    timeout_s: float | None = None
    """The value of ``--timeout``, if there is one."""
    destination: tuple[str, ...] | None = None
    wants_json: bool = False

    @property
    def wait_s(self) -> float:
        """The longest wait for replies, for a command that has no default of its own."""
        return DEFAULT_TIMEOUT_S if self.timeout_s is None else self.timeout_s


class NodeReplies(Struct, frozen=True):
    """The replies to a remote command, keyed by node name."""

    answers: Mapping[str, Any]
    replies: int
    """The number of replies. It exceeds the number of `answers` if several nodes have the same name."""
    listeners: int | None
    """The number of nodes that received the command, or None if the broker cannot count them."""

    @property
    def exit_code(self) -> int:
        """1 if any node replied with an error, else 0."""
        return EXIT_FAILED if any(error_of(answer) for answer in self.answers.values()) else 0


def error_of(answer: Any) -> str | None:
    """Return the error in a node's reply, or None if it succeeded."""
    error = answer.get("error") if isinstance(answer, dict) else None
    return None if error is None else str(error)


remote_options = stacked(
    click.option(
        "-t",
        "--timeout",
        "timeout_s",
        cls=OverridableOption,
        type=click.FloatRange(min=0, max=_TIMEOUT_MAX_S),
        metavar="SECONDS",
        help=f"Maximum time to wait for replies. [default: {DEFAULT_TIMEOUT_S:g}]",
    ),
    names_option(
        "-d",
        "--destination",
        help="Send only to these nodes, named as in `celeriac status`.",
    ),
    click.option("-j", "--json", "wants_json", is_flag=True, help="Print a JSON object keyed by node name."),
    pass_group("given", RemoteOptions),
)
"""Adds the options shared by all remote commands, and passes them as `given`."""


def merge_remote_options(*given: RemoteOptions) -> RemoteOptions:
    """Merge the options before and after the name of a subcommand. Destinations add up, and the last timeout counts."""
    timeouts_s = [some.timeout_s for some in given if some.timeout_s is not None]
    nodes = [node for some in given for node in some.destination or ()]
    return RemoteOptions(
        timeout_s=timeouts_s[-1] if timeouts_s else None,
        destination=tuple(dict.fromkeys(nodes)) or None,
        wants_json=any(some.wants_json for some in given),
    )


def _given_to_group(ctx: click.Context) -> RemoteOptions:
    """Return the options before the name of this context's subcommand."""
    return RemoteOptions() if ctx.parent is None else read_group(RemoteOptions, ctx.parent.params)


def check_reachable(app: Celeriac, remote: RemoteOptions) -> None:
    """Raise `CommandError` if the broker is in-process only or its database does not exist."""
    check_shared(app)  # raises if other processes cannot reach the broker
    file = app._celeriac.operations.servers.missing_database()
    if file is not None:  # opening the broker would create an empty database
        raise no_replies_error(remote, f"there is no database {file} yet")


def no_replies_error(remote: RemoteOptions, why: str = "") -> CommandError:
    """Build the error for a command that got no replies. With ``--json``, also print an empty object."""
    if remote.wants_json:
        click.echo("{}")
    hint = f"Start a worker with `{suggest_command('worker')}`, or wait longer with -t."
    return CommandError(
        f"No nodes replied{f': {why}' if why else f' within {remote.wait_s:g} s'}.", hint, EXIT_UNAVAILABLE
    )


def broadcast_command(app: Celeriac, command: str, arguments: dict[str, Any], remote: RemoteOptions) -> NodeReplies:
    """Broadcast a command and collect the replies.

    Raises:
        CommandError: No node replied, unless a node received a command that Celery workers never reply to.
    """
    check_reachable(app, remote)
    try:
        answers: ControlReplies = app.control.ask(command, arguments, remote.destination, remote.wait_s)
    except NotImplementedError as exc:
        raise CommandError(f"{exc}.", NO_REMOTE_CONTROL_HINT, EXIT_CONFIG) from exc
    if not answers.replies and not (answers.listeners and command in _NO_REPLY_COMMANDS):
        raise no_replies_error(remote)

    for reply in answers.replies:
        app._celeriac.operations.tasks.hide_in_answer(command, reply.answer)
    found = {reply.node: reply.answer for reply in sorted(answers.replies, key=lambda reply: reply.node)}
    return NodeReplies(found, len(answers.replies), answers.listeners)


def warn_missing_replies(invocation: Invocation, received: NodeReplies, remote: RemoteOptions) -> None:
    """Warn on standard error about missing replies and duplicate node names."""
    if invocation.quiet:
        return
    wanted = received.listeners if remote.destination is None else len(remote.destination)
    missing = (wanted or 0) - received.replies
    if missing > 0:
        click.echo(f"{counted(missing, 'node')} did not answer within {remote.wait_s:g} s.", err=True)
    duplicates = received.replies - len(received.answers)
    if duplicates > 0:
        click.echo("Several nodes have the same name: give each its own with `celeriac worker -n`.", err=True)


def print_json(received: NodeReplies) -> None:
    """Print the replies as a JSON object keyed by node name."""
    click.echo(dump(received.answers))


def is_for_scripts() -> bool:
    """Return whether standard output is not a terminal. Replies are then printed in Celery's format."""
    return not sys.stdout.isatty()


def print_for_scripts(invocation: Invocation, received: NodeReplies, *, shows_replies: bool = True) -> None:
    """Print ``->  NAME: OK`` or ``ERROR`` for each node, followed by its indented reply."""
    for node, answer in received.answers.items():
        verdict = "ERROR" if error_of(answer) else "OK"
        click.echo(f"{'' if invocation.quiet else '-> '} {escape_controls(node)}: {verdict}")
        if shows_replies:
            click.echo(textwrap.indent(escape_controls(_reply_for_scripts(answer), keeps_lines=True), "    "))


def _reply_for_scripts(answer: Any) -> str:
    if isinstance(answer, list):
        return "\n".join(f"* {item}" for item in answer) or "- empty -"
    if not isinstance(answer, dict):
        return str(answer)
    for key in ("ok", "error"):
        if key in answer:
            return textwrap.indent(_reply_for_scripts(answer[key]), "    ")
    return json.dumps(answer, sort_keys=True, indent=4, default=repr)


def print_count(received: NodeReplies) -> None:
    """Print how many nodes have replied."""
    click.echo(f"\n{counted(len(received.answers), 'node')} online.")


RemoteRunner = Callable[[Invocation, Command, dict[str, Any], RemoteOptions], int]
"""A function that executes one remote command and returns the exit code."""


class RemoteGroup(CliCommand, click.Group):
    """A command group whose subcommands are the remote commands of one kind."""

    kind: Kind
    run: RemoteRunner
    program_keywords = frozenset({"command"})

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the command names in declaration order."""
        custom = [one.name for one in _custom_commands(ctx).values() if one.kind == self.kind and one.visible]
        return list(dict.fromkeys([*(command.name for command in commands_of(self.kind)), *custom]))

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Build a subcommand from its declaration."""
        command = find_command(cmd_name)
        if command is None:
            custom = _custom_commands(ctx).get(cmd_name)
            return None if custom is None else _build_custom_subcommand(custom, self.run)
        if command.kind != self.kind or not command.is_visible:
            return None
        return _build_subcommand(command, self.run)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolve a subcommand, with a hint if it is unknown or belongs to the other group."""
        command = find_command(args[0]) or _custom_commands(ctx, must_import=True).get(args[0])
        if command is not None and command.kind != self.kind:
            hint = f"Use `celeriac {command.kind} {command.name}`."
            raise CommandError(f"`{command.name}` is not a subcommand of `{self.kind}`.", hint, EXIT_USAGE)
        if command is None:
            check_command(args[0], self.list_commands(ctx))
        return super().resolve_command(ctx, args)

    def run_named(self, ctx: click.Context, name: str, given: RemoteOptions) -> int:
        """Run the subcommand that a program has named, and return its exit code.

        In Celery, the name is an argument of the command, so a program calls ``ctx.invoke(inspect, command="ping")``.
        """
        _, subcommand, _ = self.resolve_command(ctx, [name])
        assert subcommand is not None  # an unknown name has raised an error

        # The subcommand reads the options of its group from here, and the program may have used their public names.
        ctx.params.update(structs.asdict(given))
        with subcommand.make_context(name, [], parent=ctx) as subcommand_ctx:
            exit_code: int = subcommand.invoke(subcommand_ctx)
        return exit_code


def remote_group(kind: Kind, doc: str, epilog: str, run: RemoteRunner) -> RemoteGroup:
    """Build the command group for the remote commands of one kind."""

    @click.group(
        name=kind,
        cls=RemoteGroup,
        epilog=epilog,
        help=doc,
        invoke_without_command=True,
        subcommand_metavar="COMMAND ...",
    )
    @remote_options
    @click.option("-l", "--list", "wants_list", is_flag=True, help="List the available commands.")
    @click.pass_context
    def group(ctx: click.Context, /, wants_list: bool, given: RemoteOptions, command: str | None = None) -> int | None:
        assert isinstance(group, RemoteGroup)
        if wants_list:
            click.echo("\n".join(group.list_commands(ctx)))
            ctx.exit()
        if command is not None:
            return group.run_named(ctx, command, given)

        if ctx.invoked_subcommand is None:
            click.echo(ctx.get_help())
        return None

    assert isinstance(group, RemoteGroup)
    group.kind = kind
    group.run = run
    return group


def _build_subcommand(command: Command, run: RemoteRunner) -> click.Command:
    shown = [argument for argument in command.arguments if not argument.is_hidden]

    @click.pass_context
    def callback(ctx: click.Context, /, given: RemoteOptions, **values: object) -> int:
        # The names of the other parameters are those in the declaration.
        arguments = {
            one.name: _value(command, one, values[one.name]) for one in shown if values[one.name] not in {None, ()}
        }
        remote = merge_remote_options(_given_to_group(ctx), given)
        invocation: Invocation = ctx.obj
        return run(invocation, command, arguments, remote)

    add_parameters = stacked(remote_options, *map(_parameter, shown))
    epilog = command.lifetime.note if isinstance(command.lifetime, EndsWithWorker) else None
    return click.command(name=command.name, cls=CliCommand, help=command.help, epilog=epilog)(add_parameters(callback))


def _custom_commands(ctx: click.Context, must_import: bool = False) -> Mapping[str, CustomCommand]:
    """Import the app and its task modules, and return the remote commands that they define.

    The import registers those commands in `CUSTOM_COMMANDS`. If the app cannot be loaded, the error is raised only with
    `must_import`, so that the built-in commands can still be listed. A task module that fails gives one notice.
    """
    invocation = ctx.obj
    if names_app(ctx):
        try:
            with cwd_in_path():
                import_app(invocation)._celeriac.load_tasks()
        except CommandError:
            if must_import:
                raise
        except Exception as exc:  # noqa: BLE001 - the built-in commands work without the task modules
            if not ctx.meta.get("celeriac.tasks_failed"):
                notice(invocation, f"A task module could not be imported, so its commands are unknown: {exc!r}")
            ctx.meta["celeriac.tasks_failed"] = True
    return CUSTOM_COMMANDS


def _build_custom_subcommand(custom: CustomCommand, run: RemoteRunner) -> click.Command:
    """Build the click command for a remote command that the app defines.

    `custom.args` has the name of each argument, with the function that converts its text. `custom.variadic` is the name
    of the argument that takes all remaining words, if there is one.
    """
    positional = [(name, kind) for name, kind in custom.args if name != custom.variadic]
    usage = [
        *(f"[{name.upper()}]" for name, _ in positional),
        *([f"[{custom.variadic.upper()}]..."] if custom.variadic else []),
    ]

    @click.command(name=custom.name, cls=CliCommand, help=custom.help)
    @remote_options
    @click.argument("words", nargs=-1, metavar=custom.signature or " ".join(usage))
    @click.pass_context
    def callback(ctx: click.Context, /, words: tuple[str, ...], given: RemoteOptions) -> int:
        arguments = {name: _convert(name, kind, word) for (name, kind), word in zip(positional, words, strict=False)}
        rest = words[len(positional) :]
        if custom.variadic and rest:
            kind = dict(custom.args).get(custom.variadic)
            arguments[custom.variadic] = [_convert(custom.variadic, kind, word) for word in rest]
        elif rest:
            raise click.UsageError(f"{custom.name} takes at most {len(positional)} arguments, not {len(words)}.")

        remote = merge_remote_options(RemoteOptions(timeout_s=custom.default_timeout), _given_to_group(ctx), given)
        return run(ctx.obj, Command(custom.name, custom.kind, custom.help), arguments, remote)

    return callback


def _convert(name: str, kind: Callable[[str], Any] | None, word: str) -> Any:
    try:
        return word if kind is None else kind(word)
    except (TypeError, ValueError) as exc:
        raise click.UsageError(f"{name}={word!r} is invalid: {exc}.") from exc


def _value(command: Command, argument: Argument, value: Any) -> Any:
    """Validate an argument and convert it to the form that Celeriac and Celery nodes expect."""
    try:
        return check_argument(command, argument, list(value) if isinstance(value, tuple) else value)
    except BadArguments as exc:
        raise CommandError(f"{exc}.", f"See `celeriac {command.kind} {command.name} --help`.", EXIT_USAGE) from exc


def _parameter(argument: Argument) -> Decorator:
    if argument.is_option:
        name = f"--{argument.name.replace('_', '-')}"
        if argument.kind == "flag":
            return click.option(name, argument.name, is_flag=True, help=argument.help)
        shown = f"{argument.help.rstrip('.')}. [default: {argument.default}]"
        return click.option(name, argument.name, cls=OverridableOption, metavar="NAME", help=shown)

    metavar = "ID" if argument.name in {"task_id", "ids"} else argument.name.upper()
    if argument.kind == "pairs":
        return click.argument(argument.name, nargs=-1, required=argument.is_required, metavar="NAME=VALUE...")
    if argument.kind == "number":
        return click.argument(argument.name, type=click.FLOAT, required=argument.is_required, metavar=metavar)
    if argument.kind == "texts":
        shown = f"{metavar}..." if argument.is_required else f"[{metavar}]..."
        return click.argument(argument.name, nargs=-1, required=argument.is_required, metavar=shown)
    return click.argument(argument.name, required=argument.is_required, metavar=metavar)
