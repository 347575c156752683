"""The public names that a module of Celery defines, and that Celeriac has no use for.

A program must be able to import such a name, because it often uses it only on a path that never runs. The import hook
therefore looks here for a name that a module lacks. A constant has its value, an alias is the real object, and anything
else is a `Placeholder`, which raises the advice of its module when it is used. Celery's messages and scripts are
placeholders too, because this package does not copy them.

Celeriac reads none of these names, so replacing one has no effect. This module is imported on the first failed lookup.
`tests/shim/test_defined_names.py` compares it with an installed Celery.
"""

from __future__ import annotations

import numbers
import os
import sys
from collections.abc import Callable, Iterable, Mapping
from fnmatch import fnmatchcase
from functools import cache
from types import FunctionType, MappingProxyType
from typing import Any, NamedTuple, Union

from celeriac import states
from celeriac._settings import Settings
from celeriac.result.backend import ResultStore
from celery._imported import resolve
from celery._refused import make_placeholder
from celery.local import try_import


class Names(NamedTuple):
    """What one module of Celery defines beyond the names of this package's module."""

    placeholders: str = ""
    """Their names, separated by white space."""
    advice: str = ""
    """What to use instead. It must be right for each of the placeholders."""
    constants: Mapping[str, Any] = MappingProxyType({})
    """The values by name. A function stands for what it returns, so that it can import an optional package."""
    aliases: Mapping[str, str] = MappingProxyType({})
    """The homes by name, in the form that `celery._imported.resolve` takes."""
    exported: str = ""
    """Patterns for those of the names that ``from module import *`` gives in Celery."""
    instances: Mapping[str, Callable[[object], bool]] = MappingProxyType({})
    """For those of the placeholders that `isinstance` can answer for, the function that does so."""

    def listed(self) -> list[str]:
        """Return the names of all three kinds."""
        return [*self.placeholders.split(), *self.constants, *self.aliases]


def _log_methods(module: str, names: str) -> dict[str, str]:
    """Return the homes of names such as ``debug``, which are methods of the module's logger."""
    methods = {"warn": "warning", "crit": "critical"}
    return {name: f"{module}:logger.{methods.get(name, name)}" for name in names.split()}


def _variables(names: str, default: Any = None) -> dict[str, Any]:
    """Return the constants that hold the environment variables of the same names."""
    return {name: os.environ.get(name, default) for name in names.split()}


def _greenlet_exits() -> tuple[type[BaseException], ...]:
    greenlet = try_import("greenlet")
    return (greenlet.GreenletExit,) if greenlet else ()


def _database_errors() -> tuple[type[Exception], ...]:
    errors = (resolve(f"sqlalchemy.exc:{name}Error") for name in ("Database", "Interface", "InvalidRequest"))
    return (*errors, resolve("sqlalchemy.orm.exc:StaleDataError"))


def _is_sentinel_backend(value: object) -> bool:
    return isinstance(value, ResultStore) and value.as_uri().startswith("sentinel://")


def _is_set(variable: str) -> bool:
    return os.environ.get(variable, "").lower() in {"1", "on", "true", "yes"}


_IS_PYPY = sys.implementation.name == "pypy"
_OWN_TEXT = "write the text in your own code"
_OWN_TIMER = "call a function later with the timer of the worker or of the consumer"
_OWN_POOL = "a pool of your own overrides on_start, on_apply and on_stop of BasePool"

MODULES = {
    # The app, tasks and workflows
    "celery._state": Names("disable_trace enable_trace", "remove the call, and pass the app to what needs it"),
    "celery.app.amqp": Names(
        "utf8dict",
        "remove the call: keys are text",
        constants={
            "INT_MIN": -(2**31),
            "QUEUE_FORMAT": "\n.> {0.name:<16} exchange={0.exchange.name}({0.exchange.type}) key={0.routing_key}\n",
        },
    ),
    "celery.app.backends": Names("UNKNOWN_BACKEND", _OWN_TEXT),
    "celery.app.base": Names(
        """ERR_ENVVAR_NOT_SET W_DUPTASK app_has_custom caller_stacklevel frame_is_celery pydantic_wrapper
        task_callable_qualname""",
        "define tasks with app.task(), which takes pydantic=True; keep other helpers and messages in your own code",
        constants={
            "BUILTIN_FIXUPS": {"celery.fixups.django:fixup"},
            "USING_EXECV": os.environ.get("FORKED_BY_MULTIPROCESSING"),
        },
        aliases={"App": "celery:Celery"},
    ),
    "celery.app.control": Names("W_DUPNODE", _OWN_TEXT),
    "celery.app.defaults": Names(
        "NAMESPACES Namespace Option find find_deprecated_settings flatten old_ns searchresult",
        "read defaults from DEFAULTS, put your own settings in app.conf, and find old names with `celeriac upgrade settings`",
        constants={
            "DEFAULT_ACCEPT_CONTENT": ("json",),
            "DEFAULT_POOL": "prefork",
            "DEFAULT_SECURITY_DIGEST": "sha256",
            "OLD_NS": {"celery_{0}"},
            "OLD_NS_BEAT": {"celerybeat_{0}"},
            "OLD_NS_WORKER": {"celeryd_{0}"},
        },
        exported="NAMESPACES Option find flatten",
    ),
    "celery.app.log": Names(constants=_variables("MP_LOG", default=False)),
    "celery.app.routes": Names(
        "MapRoute expand_router_string prepare",
        "set task_routes, and ask app.amqp.router.route()",
        aliases={"Pattern": "re:Pattern"},
        exported="MapRoute expand_router_string prepare",
    ),
    "celery.app.task": Names(
        "extract_exec_options get_actual_ignore_result",
        "read the attributes of the task and of its request",
        constants={
            "R_BOUND_TASK": "<class {0.__name__} of {app}{flags}>",
            "R_INSTANCE": "<@task: {0.name} of {app}{flags}>",
            "R_UNBOUND_TASK": "<unbound {0.__name__}{flags}>",
            "X_DEATH_HEADERS": {
                "x-death",
                *(f"x-{which}-death-{part}" for which in ("first", "last") for part in ("exchange", "queue", "reason")),
            },
        },
        aliases={"BaseTask": "celery:Task", "TaskType": "builtins:type"},
    ),
    "celery.app.trace": Names(
        """fast_trace_task get_log_policy info log_policy_expected log_policy_ignore log_policy_internal
        log_policy_reject log_policy_t log_policy_unexpected report_internal_error trace_task_ret traceback_clear""",
        "follow a run with the task signals or a Task subclass, and change its log lines with a filter on this module's logger",
        constants={
            "IGNORE_STATES": frozenset({states.IGNORED, states.REJECTED, states.RETRY}),
            "LOG_INTERNAL_ERROR": "Task %(name)s[%(id)s] %(description)s: %(exc)s",
        },
        aliases={
            "EXCEPTION_STATES": "celery.states:EXCEPTION_STATES",
            "FAILURE": "celery.states:FAILURE",
            "IGNORED": "celery.states:IGNORED",
            "REJECTED": "celery.states:REJECTED",
            "RETRY": "celery.states:RETRY",
            "STARTED": "celery.states:STARTED",
            "SUCCESS": "celery.states:SUCCESS",
            "send_postrun": "celery.signals:task_postrun.send",
            "send_prerun": "celery.signals:task_prerun.send",
            "send_success": "celery.signals:task_success.send",
        },
    ),
    "celery.app.utils": Names(
        """AppPickler BUGREPORT_INFO E_MIX_NEW_INTO_OLD E_MIX_OLD_INTO_NEW appstr detect_settings filter_hidden_settings
        sanitize_url""",
        "pickle or print the app itself, read app.conf, and show it without secrets with its table() or app.bugreport()",
        constants={"FMT_REPLACE_SETTING": "{replace:<36} -> {with_}"},
        exported="appstr filter_hidden_settings sanitize_url",
    ),
    "celery.canvas": Names(
        "maybe_unroll_group",
        "read the fields of the signature, such as task and tasks",
        aliases={"maybe_subtask": "celery.canvas:maybe_signature"},
    ),
    "celery.exceptions": Names(
        "CeleryCommandException UNREGISTERED_FMT",
        "raise click.ClickException in a command, and NotRegistered for an unknown task",
        aliases={"RetryTaskError": "celery.exceptions:Retry", "SystemTerminate": "celery.exceptions:WorkerTerminate"},
        exported="CeleryCommandException",
    ),
    "celery.fixups.django": Names("ERR_NOT_INSTALLED", _OWN_TEXT),
    "celery.loaders.base": Names(
        "CONFIG_INVALID_NAME CONFIG_WITH_SUFFIX unconfigured",
        "read app.configured, and write the text of a message in your own code",
    ),
    "celery.loaders.default": Names(constants={"C_WNOCONF": _is_set("C_WNOCONF")}),
    "celery.security": Names(
        "CRYPTOGRAPHY_NOT_INSTALLED SECURITY_SETTING_MISSING SETTING_MISSING disable_untrusted_serializers",
        "use app.setup_security(), which checks its settings, and limit the serializers with accept_content",
    ),
    "celery.states": Names(
        constants={
            "NONE_PRECEDENCE": states.PRECEDENCE.index(None),
            "PRECEDENCE_LOOKUP": {state: rank for rank, state in enumerate(states.PRECEDENCE)},
        }
    ),
    # Results
    "celery.backends.base": Names(
        """E_CHORD_NO_BACKEND E_NO_BACKEND E_UNKNOWN_COMPRESSION W_COMPRESSION_UNSUPPORTED
        W_FAILURE_EXPIRES_UNSUPPORTED compress_payload decompress_payload pending_results_t""",
        "subclass BaseBackend or KeyValueStoreBackend alone, set result_compression, and keep messages in your own code",
        constants={
            "COMPRESSED_PAYLOAD_MAGIC": b"\x00celery-compressed\x00",
            "EXCEPTION_ABLE_CODECS": frozenset({"pickle"}),
            "MESSAGE_BUFFER_MAX": 8192,
        },
    ),
    "celery.backends.database": Names(constants={"RETRYABLE_DB_ERRORS": _database_errors}),
    "celery.backends.database.models": Names(
        "DialectSpecificInteger TaskExtended",
        "read the extended fields from the result, and declare your own models with SQLAlchemy's types",
        exported="TaskExtended",
    ),
    "celery.backends.database.session": Names(constants={"PREPARE_MODELS_MAX_RETRIES": 10}),
    "celery.backends.redis": Names(
        """CHORD_CLAIM_EXTEND_LUA CHORD_CLEANUP_LUA CHORD_PART_RETURN_LUA E_LOST E_REDIS_MISSING E_REDIS_SENTINEL_MISSING
        E_REDIS_SSL_CERT_REQS_MISSING_INVALID E_REDIS_SSL_PARAMS_AND_SCHEME_MISMATCH ResultConsumer SentinelBackend
        SentinelManagedSSLConnection W_REDIS_COMPRESSION_DISABLED W_REDIS_SSL_CERT_NONE W_REDIS_SSL_CERT_OPTIONAL""",
        "select Redis or Sentinel by its URL, in result_backend: Celeriac connects, waits for results and counts chords itself",
        exported="SentinelBackend",
        instances={"SentinelBackend": _is_sentinel_backend},
    ),
    # The worker
    "celery.apps.worker": Names(
        """ARTLINES BANNER active_thread_count during_soft_shutdown install_HUP_not_supported_handler install_cry_handler
        install_rdb_handler install_worker_int_handler install_worker_restart_handler install_worker_term_handler
        install_worker_term_hard_handler on_SIGINT on_cold_shutdown on_hard_shutdown safe_say""",
        "connect to worker_ready or worker_shutting_down: the worker prints its banner and installs its handlers itself",
        constants={"EXTRA_INFO_FMT": "\n[tasks]\n{tasks}\n", "is_jython": False, "is_pypy": _IS_PYPY},
    ),
    "celery.bootsteps": Names(
        "StepFormatter StepType",
        "subclass Step or StartStopStep, and draw the steps with `celery graph bootsteps`",
        constants={"IGNORE_ERRORS": _greenlet_exits},
    ),
    "celery.concurrency": Names(constants={"custom": os.environ.get("CELERY_CUSTOM_WORKER_POOL")}),
    "celery.concurrency.eventlet": Names(
        "Timer W_RACE apply_target",
        f"select the pool with -P eventlet, and {_OWN_TIMER}",
        constants={"RACE_MODS": ("billiard.", "celery.", "kombu.")},
    ),
    "celery.concurrency.gevent": Names(
        "Timer apply_target apply_timeout", f"select the pool with -P gevent, set time_limit, and {_OWN_TIMER}"
    ),
    "celery.concurrency.prefork": Names(
        "process_destructor process_initializer",
        f"connect to worker_process_init or worker_process_shutdown; {_OWN_POOL}",
        constants={
            "WORKER_SIGIGNORE": {"SIGINT"},
            "WORKER_SIGRESET": {"SIGHUP", "SIGTERM", "SIGTTIN", "SIGTTOU", "SIGUSR1"},
        },
        aliases=_log_methods("celery.concurrency.prefork", "debug warning"),
        exported="process_*",
    ),
    "celery.concurrency.thread": Names("ApplyResult", f"select the pool with -P threads; {_OWN_POOL}"),
    "celery.worker.autoscale": Names(
        "WorkerComponent",
        "name a subclass of Autoscaler in worker_autoscaler; in `requires`, give this step's path as a string",
        aliases=_log_methods("celery.worker.autoscale", "debug error info"),
        exported="WorkerComponent",
    ),
    "celery.worker.components": Names(
        "ERR_B_GREEN W_POOL_SETTING", _OWN_TEXT, constants={"GREEN_POOLS": {"eventlet", "gevent"}}
    ),
    "celery.worker.consumer.connection": Names(aliases=_log_methods("celery.worker.consumer.connection", "info")),
    "celery.worker.consumer.consumer": Names(
        """CANCEL_TASKS_BY_DEFAULT CONNECTION_ERROR CONNECTION_FAILOVER CONNECTION_RETRY CONNECTION_RETRY_STEP Evloop
        INVALID_TASK_ERROR MESSAGE_DECODE_ERROR MESSAGE_REPORT TERMINATING_TASK_ON_RESTART_AFTER_A_CONNECTION_LOSS
        UNKNOWN_FORMAT UNKNOWN_TASK_ERROR dump_body""",
        "use the signals task_unknown and task_rejected, or a bootstep, whose `requires` can name Evloop by its path",
        constants={"CLOSE": 2, "COLLECT_SOCKET_TIMEOUT": 5.0, "STOP_CONDITIONS": {2, 3}, "TERMINATE": 3},
        aliases=_log_methods("celery.worker.consumer.consumer", "crit debug error info warn"),
        exported="Evloop dump_body",
    ),
    "celery.worker.consumer.gossip": Names(aliases=_log_methods("celery.worker.consumer.gossip", "debug info")),
    "celery.worker.consumer.mingle": Names(
        aliases=_log_methods("celery.worker.consumer.mingle", "debug exception info")
    ),
    "celery.worker.consumer.tasks": Names(aliases=_log_methods("celery.worker.consumer.tasks", "debug")),
    "celery.worker.control": Names(
        "controller_info_t election hello memdump memsample objgraph pool_restart shutdown",
        "call commands through app.control, and add them with control_command",
        constants={"DEFAULT_TASK_INFO_ITEMS": ("exchange", "routing_key", "rate_limit")},
    ),
    "celery.worker.request": Names(
        constants={"IS_PYPY": _IS_PYPY},
        aliases={
            **_log_methods("celery.worker.request", "debug error info warn"),
            "revoked_stamps": "celery.worker.state:revoked_stamps",
            "revoked_tasks": "celery.worker.state:revoked",
            "send_retry": "celery.signals:task_retry.send",
            "send_revoked": "celery.signals:task_revoked.send",
            "task_accepted": "celery.worker.state:task_accepted",
            "task_ready": "celery.worker.state:task_ready",
            "tz_or_local": "celery.utils.time:timezone.tz_or_local",
        },
    ),
    "celery.worker.state": Names(
        "Persistent maybe_shutdown merge_revoked reset_state task_accepted task_ready task_reserved task_scheduled",
        "read active_requests, reserved_requests and revoked, or use --statedb and app.control: the worker keeps its state itself",
        constants={
            "C_BENCH": None,
            "C_BENCH_EVERY": 1000,
            "REVOKES_MAX": 50_000,
            "REVOKE_EXPIRES": 10_800.0,
            "SUCCESSFUL_EXPIRES": 10_800.0,
            "SUCCESSFUL_MAX": 1000,
        },
        exported="Persistent maybe_shutdown merge_revoked task_*",
    ),
    "celery.worker.worker": Names(
        "DESELECT_UNKNOWN_QUEUE SELECT_UNKNOWN_QUEUE", _OWN_TEXT, constants={"SHUTDOWN_SOCKET_TIMEOUT": 5.0}
    ),
    # The scheduler and events
    "celery.apps.beat": Names("STARTUP_INFO_FMT", "connect to beat_init: the scheduler prints its banner itself"),
    "celery.beat": Names("BeatPidbox", "set beat_enable_remote_control", exported="BeatPidbox"),
    "celery.events.dumper": Names(
        "CONNECTION_ERROR humanize_type",
        "override on_event() of Dumper, and write the text in your own code",
        constants={
            "HUMAN_TYPES": {"worker-heartbeat": "heartbeat", "worker-offline": "shutdown", "worker-online": "started"}
        },
    ),
    "celery.events.receiver": Names(constants={"CLIENT_CLOCK_SKEW": -1}),
    "celery.events.snapshot": Names("evcam", "use the command `celery events --camera`", exported="evcam"),
    "celery.events.state": Names(
        "CallableDefaultdict DRIFT_WARNING with_unique_field",
        "use State and its methods; keep other helpers and messages in your own code",
        constants={
            "PYPY": _IS_PYPY,
            "R_STATE": "<State: events={0.event_count} tasks={0.task_count}>",
            "R_TASK": "<Task: {0.name}({0.uuid}) {0.state} clock:{0.clock}>",
            "R_WORKER": "<Worker: {0.hostname} ({0.status_string} clock:{0.clock})",
        },
        aliases=_log_methods("celery.events.state", "warn"),
    ),
    "celery.schedules": Names(
        """CRON_INVALID_DATE CRON_INVALID_TYPE CRON_PATTERN_INVALID SOLAR_EPHEM_NOT_INSTALLED SOLAR_INVALID_EVENT
        SOLAR_INVALID_LATITUDE SOLAR_INVALID_LONGITUDE cronfield""",
        "pass the values to crontab or solar, which check them and take '*' for any value",
        constants={
            "CRON_DAYS_IN_MONTH": dict(enumerate((31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31), start=1)),
            "CRON_REPR": (
                "<crontab: {0._orig_minute} {0._orig_hour} {0._orig_day_of_month} {0._orig_month_of_year} "
                "{0._orig_day_of_week} (m/h/dM/MY/d)>"
            ),
            "Cronspec": Union[int, str, Iterable[int]],
        },
    ),
    # Commands and tools
    "celery.bin.base": Names(
        """CommaSeparatedList DaemonOption ISO8601 ISO8601DateTime ISO8601DateTimeOrFloat ISO8601_OR_FLOAT JSON_ARRAY
        JSON_OBJECT JsonArray JsonObject LogLevel consume_preload_options handle_remote_command_error""",
        "build the command from CeleryCommand or CeleryDaemonCommand, with LOG_LEVEL, COMMA_SEPARATED_LIST and click's types",
        constants={"FORMATTER": None, "LEXER": None},
        exported="*",
    ),
    "celery.bin.celery": Names(
        """UNABLE_TO_LOAD_APP_APP_MISSING UNABLE_TO_LOAD_APP_ERROR_OCCURRED UNABLE_TO_LOAD_APP_MODULE_NOT_FOUND
        WRONG_APP_OPTION_USAGE_MESSAGE previous_show_implementation""",
        "run the group celery.bin.celery.celery, which reports its errors itself",
        constants={"report": lambda: resolve("celery.bin.celery:celery").commands["report"]},
        exported="*",
    ),
    "celery.bin.worker": Names(
        "AUTOSCALE Autoscale CELERY_BEAT CeleryBeat HOSTNAME Hostname WorkersPool detach",
        "run the command `worker` with --detach, --autoscale, --beat, --hostname or --pool, or use celery.platforms.detached",
        constants=_variables("C_FAKEFORK"),
        exported="*",
    ),
    "celery.contrib.migrate": Names(
        "Filterer expand_dest prepare_queues",
        "use move(), migrate_tasks() or start_filter()",
        constants={"MOVING_PROGRESS_FMT": "Moving task {state.filtered}/{state.strtotal}: {body[task]}[{body[id]}]"},
    ),
    "celery.contrib.rdb": Names(
        "BANNER NO_AVAILABLE_PORT SESSION_ENDED SESSION_STARTED debugger",
        "use set_trace() or Rdb, which print their own messages",
        constants={
            "CELERY_RDB_HOST": os.environ.get("CELERY_RDB_HOST") or "127.0.0.1",
            "CELERY_RDB_PORT": lambda: int(os.environ.get("CELERY_RDB_PORT") or 6899),
            "DEFAULT_PORT": 6899,
        },
        exported="CELERY_RDB_* DEFAULT_PORT debugger",
    ),
    "celery.contrib.testing.manager": Names(
        "E_STILL_WAITING humanize_seconds",
        "use celery.utils.time.humanize_seconds, and write the text in your own code",
        exported="*",
    ),
    # Helpers
    "celery.local": Names(
        """COMPAT_MODULES LazyModule MODULE_DEPRECATED create_module fun_of_method get_compat_module get_origins
        reclassmethod recreate_module""",
        "give your module a __getattr__, and take the function of a method from its __func__",
        constants={
            "DEFAULT_ATTRS": {"__all__", "__doc__", "__file__", "__path__"},
            "DEPRECATED_ATTRS": {"execute", "log", "messaging", "registry", "subtask"},
        },
    ),
    "celery.platforms": Names(
        "ASSUMING_ROOT DaemonContext PIDLOCKED ROOT_DISALLOWED ROOT_DISCOURAGED check_privileges",
        "use detached(), create_pidlock() and maybe_drop_privileges(), or the options --detach, --pidfile and --uid",
        constants={"DAEMON_WORKDIR": "/"},
        exported="DaemonContext",
    ),
    "celery.utils.collections": Names(
        "BufferMap ConfigurationView Evictable Messagebuffer",
        "use collections.deque with maxlen for a buffer, and app.conf or ChainMap for settings",
        constants={"REPR_LIMITED_SET": "<{name}({size}): maxlen={0.maxlen}, expires={0.expires}, minlen={0.minlen}>"},
        exported="BufferMap ConfigurationView Evictable Messagebuffer",
        instances={"ConfigurationView": lambda value: isinstance(value, Settings)},
    ),
    "celery.utils.deprecated": Names("DEPRECATION_FMT PENDING_DEPRECATION_FMT", "call warn() of this module"),
    "celery.utils.dispatch.signal": Names(
        "NO_RECEIVERS RECEIVER_RETRY_ERROR",
        "use the signal's connect(), has_listeners() and receivers",
        constants={"NONE_ID": id(None)},
    ),
    "celery.utils.functional": Names("FUNHEAD_TEMPLATE", "use head_from_fun(), or inspect.signature()"),
    "celery.utils.graph": Names(
        "DOT GraphFormatter", "pass to_dot() a function that returns an object's label", exported="*"
    ),
    "celery.utils.imports": Names(constants=_variables("MP_MAIN_FILE")),
    "celery.utils.iso8601": Names("ISO8601_REGEX TIMEZONE_REGEX", "use parse_iso8601(), or datetime.fromisoformat()"),
    "celery.utils.log": Names(
        "in_sighandler reset_multiprocessing_logger set_in_sighandler",
        "remove the call: it serves Celery's worker",
        constants=_variables("MP_LOG", default=False),
        exported="*in_sighandler reset_multiprocessing_logger",
    ),
    "celery.utils.saferepr": Names(
        """LIT_DICT_END LIT_DICT_KVSEP LIT_DICT_START LIT_LIST_END LIT_LIST_SEP LIT_LIST_START LIT_SET_END LIT_SET_START
        LIT_TUPLE_END LIT_TUPLE_END_SV LIT_TUPLE_START reprstream""",
        "use saferepr(), or reprlib",
        constants={"chars_t": (bytes, str), "safe_t": (numbers.Number,), "set_t": (frozenset, set)},
        exported="reprstream",
    ),
    "celery.utils.sysinfo": Names(
        "CpuBudget cgroup_cpu_quota cpu_budget",
        "use available_cpu_count()",
        constants={"CGROUP_ROOT": "/sys/fs/cgroup", "PROC_SELF_CGROUP": "/proc/self/cgroup"},
        exported="CpuBudget cgroup_cpu_quota cpu_budget",
    ),
    "celery.utils.term": Names(
        "imgcat supports_images",
        "use a package for terminal images",
        constants={
            **_variables("ITERM_PROFILE TERM"),
            "IS_WINDOWS": sys.platform == "win32",
            "TERM_IS_SCREEN": os.environ.get("TERM") and os.environ["TERM"].startswith("screen"),
        },
    ),
    "celery.utils.text": Names("UNKNOWN_SIMPLE_FORMAT_KEY", _OWN_TEXT),
    "celery.utils.threads": Names(
        "LocalManager bound_open_broker_sockets",
        "use release_local() and default_socket_timeout()",
        constants=_variables("USE_FAST_LOCALS"),
        exported="LocalManager bound_open_broker_sockets",
    ),
    "celery.utils.time": Names(
        "TIME_UNITS", "use humanize_seconds()", constants=_variables("C_REMDEBUG", default=False)
    ),
    "celery.utils.timer2": Names(constants=_variables("TIMER_DEBUG")),
}


def is_listed(dotted_name: str) -> bool:
    """Return whether this table has a name, such as ``celery.bin.worker.detach``."""
    module, _, name = dotted_name.rpartition(".")
    return module in MODULES and name in MODULES[module].listed()


@cache
def look_up(dotted_name: str) -> Any:
    """Return the object for a name that is listed. It is the same on each call."""
    module, _, name = dotted_name.rpartition(".")
    names = MODULES[module]
    if name in names.aliases:
        return resolve(names.aliases[name])
    if name in names.constants:
        value = names.constants[name]
        return value() if isinstance(value, FunctionType) else value
    return make_placeholder(module, name, names.advice, names.instances.get(name))


def exported_by(module: str) -> list[str]:
    """Return the listed names that ``from module import *`` gives."""
    names = MODULES.get(module, Names())
    return [name for name in names.listed() if any(fnmatchcase(name, one) for one in names.exported.split())]
