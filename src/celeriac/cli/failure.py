"""CLI errors and exit codes. An error is shown as one line with the cause and one with the remedy."""

from __future__ import annotations

import os

import click

from celeriac._core.model.errors import (
    AccessDenied,
    BackendMisconfigured,
    BackendRejected,
    BackendUnavailable,
    BrokerMisconfigured,
    BrokerRejected,
    BrokerUnavailable,
    CeleriacError,
    DiskFull,
    EncodeError,
    ImproperlyConfigured,
    InvalidArgument,
    LoginRefused,
    MissingDependency,
    NotRegistered,
    OperationalError,
    SchemaMissing,
    SchemaTooNew,
    StateStoreMisconfigured,
    UnknownOption,
)
from celeriac._core.runtime.plain_text import escape_controls
from celeriac._core.system.machine import SYSTEM_NAME
from celeriac._core.system.processes import CAN_FORK

# Exit codes above 2 follow sysexits.h, which init systems understand.
EXIT_FAILED = 1
"""The command ran, but its outcome is negative: the task failed, or an id was not found."""
EXIT_USAGE = 2
EXIT_DATA = 65
"""A given value cannot be sent or read."""
EXIT_UNAVAILABLE = 69
EXIT_SOFTWARE = 70
"""The app's own code raised an exception on import."""
EXIT_CANNOT_CREATE = 73
"""A pid file or log file cannot be created."""
EXIT_NOT_YET = 75
"""The result is not ready; the same command may succeed later."""
EXIT_NO_PERMISSION = 77
EXIT_CONFIG = 78
EXIT_INTERRUPTED = 130


class CommandError(Exception):
    """An error that ends a command.

    Args:
        message: The cause, in one line.
        hint: What to do about it, in one line.
        exit_code: One of the ``EXIT_*`` constants.
        details: Text shown before the message, such as the traceback of the user's module.
    """

    def __init__(self, message: str, hint: str = "", exit_code: int = EXIT_FAILED, details: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
        self.exit_code = exit_code
        self.details = details

    def show(self) -> None:
        """Print the error to standard error."""
        color = False if os.environ.get("NO_COLOR") else None
        if self.details:
            click.echo(escape_controls(self.details.rstrip("\n"), keeps_lines=True), err=True, color=color)
        click.echo(
            f"{click.style('Error:', fg='red', bold=True)} {escape_controls(self.message, keeps_lines=True)}",
            err=True,
            color=color,
        )
        if self.hint:
            click.echo(
                f"{click.style('Next:', fg='yellow')}  {escape_controls(self.hint, keeps_lines=True)}",
                err=True,
                color=color,
            )


NO_REMOTE_CONTROL_HINT = "Give the workers and this command the same state_backend, such as a Redis URL."
# An adapter that can serve as the broker, the result store and the state store does not know which role it has in this
# app. Its error then does not tell which URL is wrong, so this hint names all three.
_EITHER_URL = "Correct that server's URL: broker_url (-b), result_backend (--result-backend) or state_backend."
_HINTS: tuple[tuple[type[CeleriacError], int, str], ...] = (
    (SchemaTooNew, EXIT_UNAVAILABLE, "Install the release that the other processes use."),
    (SchemaMissing, EXIT_CONFIG, ""),  # the message has the remedy
    (AccessDenied, EXIT_CONFIG, "Grant that right. On RabbitMQ, Kafka and SQS, `celeriac -A APP schema` lists all."),
    (LoginRefused, EXIT_CONFIG, _EITHER_URL),
    (DiskFull, EXIT_UNAVAILABLE, "Deleting tasks needs room too. Free or add 50 MB, but keep the -wal file."),
    (BrokerUnavailable, EXIT_UNAVAILABLE, "Check that the broker is running and reachable, then try again."),
    (
        BackendUnavailable,
        EXIT_UNAVAILABLE,
        "Check that the result backend and the state store are reachable, then try again.",
    ),
    (StateStoreMisconfigured, EXIT_CONFIG, 'Correct state_backend, or set it to "disabled" to do without one.'),
    (BrokerMisconfigured, EXIT_CONFIG, "Correct the broker URL: -b, broker_url, or CELERY_BROKER_URL."),
    (
        BackendMisconfigured,
        EXIT_CONFIG,
        "Correct the result backend URL: --result-backend, result_backend, or CELERY_RESULT_BACKEND.",
    ),
    (ImproperlyConfigured, EXIT_CONFIG, "Correct the setting; `celeriac -A APP report` prints the current settings."),
    (BrokerRejected, EXIT_DATA, "Retrying without a change will not help."),
    (BackendRejected, EXIT_DATA, "Retrying without a change will not help."),
    (OperationalError, EXIT_UNAVAILABLE, "Try again; `celeriac -A APP report` shows which servers are reachable."),
    (EncodeError, EXIT_DATA, "Send values that the serializer supports, or choose another one with --serializer."),
    (NotRegistered, EXIT_USAGE, "`celeriac -A APP report` lists the registered tasks."),
    (InvalidArgument, EXIT_USAGE, "Nothing was changed. Correct that argument."),
    (UnknownOption, EXIT_USAGE, "Correct the name of the option."),
)
"""The exit code and the hint for each class of error. The first match counts, so a subclass comes before its base."""


def to_command_error(error: CeleriacError) -> CommandError:
    """Convert a Celeriac exception to a CLI error with the hint and exit code for its type."""
    text = " ".join(str(error).split()) or type(error).__name__
    for kind, exit_code, hint in _HINTS:
        if isinstance(error, kind):
            dependency = _missing_dependency(error)
            if dependency is not None and dependency.command:
                reason = str(error).replace(str(dependency), dependency.reason)
                return CommandError(" ".join(reason.split()), f"To install it, run: {dependency.command}", exit_code)

            has_advice = isinstance(error, OperationalError) and error.has_advice
            if has_advice or "manage.py migrate" in text:  # the message has the remedy
                return CommandError(text, exit_code=exit_code)
            is_either = kind is BrokerMisconfigured and isinstance(error, BackendMisconfigured)
            return CommandError(text, _EITHER_URL if is_either else hint, exit_code)
    return CommandError(f"{type(error).__name__}: {text}")


def _missing_dependency(error: BaseException | None) -> MissingDependency | None:
    """Return the `MissingDependency` that an error is or was caused by, if any."""
    while error is not None and not isinstance(error, MissingDependency):
        error = error.__cause__
    return error


def require_fork(feature: str, instead: str) -> None:
    """Refuse a feature that needs POSIX processes on a system without them, and say what to do `instead`."""
    if not CAN_FORK:
        raise CommandError(f"{feature} is not available on {SYSTEM_NAME}; {instead}.", exit_code=EXIT_USAGE)
