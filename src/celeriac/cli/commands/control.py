"""Remote control: revoke, shutdown, ..."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from celeriac._core.control.commands import Command, EndsWithWorker, check_can_send
from celeriac._core.runtime.plain_text import escape_controls
from celeriac.cli.failure import (
    EXIT_CONFIG,
    EXIT_FAILED,
    EXIT_UNAVAILABLE,
    EXIT_USAGE,
    NO_REMOTE_CONTROL_HINT,
    CommandError,
)
from celeriac.cli.invocation import Invocation, load_app, notice
from celeriac.cli.remote import (
    NodeReplies,
    RemoteOptions,
    broadcast_command,
    check_reachable,
    error_of,
    is_for_scripts,
    print_for_scripts,
    print_json,
    remote_group,
    warn_missing_replies,
)

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

_DOC = "Send remote control commands to workers."

_EPILOG = """
\b
Examples:
  celeriac -A proj control revoke ID ID              prevent these tasks from running
  celeriac -A proj control revoke ID --terminate     also stop the task if it is running
  celeriac -A proj control terminate_and_keep ID     stop a running task, to retry it later
  celeriac -A proj control add_consumer mail         also consume from this queue
  celeriac -A proj control time_limit proj.add 5 10  set the soft and hard limits, in seconds
  celeriac -A proj control shutdown -d w1@box        stop one worker after its tasks finish
  celeriac -A proj control shutdown                  stop all workers

\b
Exit code: 0 success, 1 a node reported an error or a task to terminate is not running, 69 no nodes replied.
A revocation is stored and applies even if no node replied. On RabbitMQ, that needs a state store.
Most other changes end with the worker. The help of such a command says how to make one that lasts.
"""


def _run(invocation: Invocation, command: Command, arguments: dict[str, Any], remote: RemoteOptions) -> int:
    from celeriac.operations.tasks.running import not_terminated

    # The app is loaded first, because it may import the compatibility package, with which no command is refused.
    app = load_app(invocation)
    try:
        check_can_send(command.name)
    except NotImplementedError as exc:
        raise CommandError(str(exc), exit_code=EXIT_USAGE) from exc

    terminate = command.name == "terminate" or (command.name == "revoke" and arguments.get("terminate", False))
    # The ids that were to be terminated, and that no worker has said it is stopping.
    missed: Sequence[str] = ()
    if terminate or command.name == "revoke":
        received, missed = _revoke(app, terminate, arguments, remote)
    else:
        received = broadcast_command(app, command.name, arguments, remote)

    # `terminate_and_keep` stops a running task without revoking it, and keeps the task for a later retry.
    keeps = command.name == "terminate_and_keep"
    if keeps and not received.exit_code:
        missed = not_terminated(arguments["task_id"], received.answers.values())

    _print_replies(invocation, received, remote)
    warn_missing_replies(invocation, received, remote)

    # The note goes to standard error, because scripts read the replies in Celery's format.
    is_confirmed = any(error_of(answer) is None for answer in received.answers.values())
    if is_confirmed and isinstance(command.lifetime, EndsWithWorker):
        notice(invocation, command.lifetime.note)

    if missed:
        effect = "It is not revoked." if keeps else _effect_of_revocation(app, arguments["task_id"])
        raise CommandError(
            f"No worker has terminated {', '.join(missed)}: "
            + ("none that has answered is running it." if received.replies else "none has answered in time."),
            f"{effect} Check the id with `celeriac -A APP inspect active`.",
            EXIT_FAILED if received.replies else EXIT_UNAVAILABLE,
        )
    return received.exit_code


control = remote_group("control", _DOC, _EPILOG, _run)


def _print_replies(invocation: Invocation, received: NodeReplies, remote: RemoteOptions) -> None:
    if remote.wants_json:
        print_json(received)
    elif is_for_scripts():
        print_for_scripts(invocation, received)
    else:
        for node, answer in received.answers.items():
            error = error_of(answer)
            text = (
                click.style(f"error: {escape_controls(error)}", fg="red")
                if error
                else escape_controls(str(_reply_text(answer)))
            )
            click.echo(f"{click.style(escape_controls(node), bold=True)}: {text}")


def _reply_text(answer: Any) -> Any:
    """Return the text of a successful reply, or "done" if the reply is empty."""
    found = answer.get("ok", answer) if isinstance(answer, dict) else answer
    return "done" if found is None else found


def _effect_of_revocation(app: Celeriac, ids: Sequence[str]) -> str:
    """Return a sentence that says whether the revocation of these ids is stored."""
    if app._celeriac.operations.tasks.is_revocation_stored(ids):
        return "The revocation is stored, so the task will not start."
    return "The revocation is not stored, so the task may still run."


def _revoke(
    app: Celeriac, terminate: bool, arguments: dict[str, Any], remote: RemoteOptions
) -> tuple[NodeReplies, Sequence[str]]:
    """Revoke tasks. Return the replies, and the ids that could not be terminated.

    Unlike with other remote commands, it is no error if no node replies, provided that the broker stores revocations.
    A worker that takes the task later then learns that it is revoked.
    """
    from celeriac.operations.tasks.running import not_terminated

    try:
        check_reachable(app, remote)
        replies = app.control.revoke(
            arguments["task_id"],
            remote.destination,
            terminate,
            arguments.get("signal", "SIGTERM"),
            reply=True,
            timeout=remote.wait_s,
        )
    except ValueError as exc:
        raise CommandError(f"{exc}.", "Correct --signal.", EXIT_USAGE) from exc
    except NotImplementedError as exc:
        raise CommandError(f"{exc}.", NO_REMOTE_CONTROL_HINT, EXIT_CONFIG) from exc

    if not replies and not app._celeriac.operations.tasks.is_revocation_stored(arguments["task_id"]):
        text = f"No nodes replied. {_effect_of_revocation(app, arguments['task_id'])}"
        raise CommandError(text, "Set state_backend, or try again when a worker runs.", EXIT_UNAVAILABLE)
    if not (replies or terminate or remote.wants_json):
        click.echo(f"No nodes replied. {_effect_of_revocation(app, arguments['task_id'])}", err=True)

    found = {node: answer for reply in replies or () for node, answer in reply.items()}
    answers = [answer for reply in replies or () for answer in reply.values()]  # two nodes may have one name
    missed = not_terminated(arguments["task_id"], answers) if terminate else ()
    return NodeReplies(dict(sorted(found.items())), len(replies or ()), None), missed
