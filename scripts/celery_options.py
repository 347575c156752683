"""List every setting, transport option, URL parameter and command-line option of the installed Celery and kombu.

    .venvs/celery/bin/python scripts/celery_options.py > tests/unit/inventory/celery_options.txt

A line has a kind, a scope and a name, such as ``broker-option redis visibility_timeout``. The scope is a URL scheme, a
command, or ``-``. Transports are read as source, so their drivers need not be installed. Only names are recorded.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

_Line = tuple[str, str, str]

_TRANSPORT_OPTIONS = re.compile(r"(^|\.)_?transport_opt(ion)?s$|\.get\('result_backend_transport_options'")
_CONF = re.compile(r"(^|\.)_?conf(ig)?$")
_QUERY = re.compile(r"^query$")
_OWN_NAMES = {"confluentkafka": r"\.options$", "sqlalchemy": r"^opts$"}
"""Transports that keep their options in a variable of another name."""
_PARSE_THEIR_URLS = frozenset({"mongodb", "sqlalchemy", "azureservicebus", "azurestoragequeues", "gcpubsub"})
"""Transports that pass the whole URL to a driver, so that kombu reads no parameter of it."""


def _load(path: str) -> Any:
    module, _, name = path.partition(":")
    imported = importlib.import_module(module)
    return getattr(imported, name) if name else imported


def _nodes(module: str) -> list[ast.AST]:
    """Return the syntax nodes of a module, or of all modules of a package, without importing it."""
    package, *parts = module.split(".")
    path = Path(_load(package).__path__[0]).joinpath(*parts)
    files = sorted(path.rglob("*.py")) if path.is_dir() else [path.with_suffix(".py")]
    return [node for file in files for node in ast.walk(ast.parse(file.read_bytes()))]


def _texts(nodes: Iterable[ast.AST]) -> set[str]:
    return {node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)}


def _keys_read(nodes: Iterable[ast.AST], owner: re.Pattern[str]) -> set[str]:
    """Return the keys in ``x[key]``, ``x.get(key)``, ``x.pop(key)`` and ``key in x``, where `owner` matches ``x``."""
    pairs: list[tuple[ast.expr, ast.expr]] = []
    for node in nodes:
        match node:
            case (
                ast.Subscript(value=mapping, slice=key)
                | ast.Call(func=ast.Attribute(value=mapping, attr="get" | "pop"), args=[key, *_])
                | ast.Compare(left=key, ops=[ast.In()], comparators=[mapping])
            ):
                pairs.append((mapping, key))
    return _texts(key for mapping, key in pairs if owner.search(ast.unparse(mapping)))


def _assigned(nodes: Iterable[ast.AST], name: str) -> Iterator[ast.expr]:
    return (node.value for node in nodes if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == name)


def _parameters(function: Callable[..., Any]) -> set[str]:
    return set(inspect.signature(function).parameters) - {"self", "kwargs"}


def settings() -> Iterator[_Line]:
    """Yield the declared settings, their old names, and the settings that Celery reads without declaring them."""
    defaults = _load("celery.app.defaults")
    nodes = _nodes("celery")
    read = _keys_read(nodes, _CONF)
    for node in nodes:
        if isinstance(node, ast.Attribute) and _CONF.search(ast.unparse(node.value)):
            read.add(node.attr)
        elif isinstance(node, ast.Call) and re.search(r"^_get$|(^|\.)either$", ast.unparse(node.func)):
            read |= _texts(node.args[:1])
    prefixes = {name.partition("_")[0] for name in defaults.DEFAULTS} | {"dynamodb", "firestore", "override"}
    undeclared = {name for name in read if "_" in name and name.partition("_")[0] in prefixes}
    yield from (("setting", "-", name) for name in {*defaults.DEFAULTS, *undeclared})
    yield from (("old-setting", new, old) for old, new in defaults._TO_NEW_KEY.items())  # noqa: SLF001 - no public name


def _transport_options(module: str) -> set[str]:
    nodes = _nodes(module)
    own = _OWN_NAMES.get(module.rpartition(".")[2])
    names = _keys_read(nodes, _TRANSPORT_OPTIONS) | (_keys_read(nodes, re.compile(own)) if own else set())
    for value in _assigned(nodes, "from_transport_options"):
        names |= _texts(ast.walk(value))
    return names


def brokers() -> Iterator[_Line]:
    """Yield the transport options and URL parameters of each of kombu's transports."""
    common = _transport_options("kombu.connection")
    virtual = _transport_options("kombu.transport.virtual")
    in_url = _parameters(_load("kombu:Connection")._init_params)  # noqa: SLF001 - it receives the query
    in_url |= {"ssl_cert_reqs", "ssl_ca_certs", "ssl_certfile", "ssl_keyfile", "ssl_check_hostname"}  # any ssl_*
    seen = set()
    for scheme, path in _load("kombu.transport:TRANSPORT_ALIASES").items():
        module = re.split(r"[:.]\w*Transport$", path)[0]
        if module in seen or scheme == "librabbitmq":  # it takes a subset of the options of amqp
            continue
        seen.add(module)
        options = common | _transport_options(module)
        if scheme == "amqp":  # all options are passed on
            options |= _parameters(_load("amqp:Connection").__init__)
        elif scheme != "qpid":
            options |= virtual
        yield from (("broker-option", scheme.lower(), name) for name in options)
        if scheme not in _PARSE_THEIR_URLS:
            yield from (("broker-url", scheme.lower(), name) for name in in_url)


def backends() -> Iterator[_Line]:
    """Yield the transport options and URL parameters of each of Celery's result backends."""
    key_value = _transport_options("celery.backends.base")
    seen = set()
    for scheme, path in _load("celery.app.backends:BACKEND_ALIASES").items():
        module = re.split(r"[:.]\w+$", path)[0]
        if module in seen or scheme == "disabled":
            continue
        seen.add(module)
        try:
            nodes = _nodes(module)
        except FileNotFoundError:  # an alias of a backend that was removed
            continue
        bases = {ast.unparse(base) for node in nodes if isinstance(node, ast.ClassDef) for base in node.bases}
        options = _transport_options(module) | (key_value if any("KeyValueStore" in base for base in bases) else set())
        in_url = _keys_read(nodes, _QUERY)
        if scheme == "redis":  # the rest of the query is passed to the driver
            in_url |= set(_load("redis.connection:URL_QUERY_ARGUMENT_PARSERS"))
            in_url |= {name for value in _assigned(nodes, "ssl_param_keys") for name in _texts(ast.walk(value))}
        elif scheme == "gs":  # the query overrides the settings
            in_url |= {name for _, _, name in settings() if name.startswith("gcs_")}
        yield from (("backend-option", scheme, name) for name in options)
        yield from (("backend-url", scheme, name) for name in in_url)


def command_options(command: Any, path: str = "celery") -> Iterator[_Line]:
    """Yield each spelling of each option of a click command and of its subcommands, except those of plugins."""
    for parameter in command.params:
        spellings = (*parameter.opts, *parameter.secondary_opts)
        yield from (("command-option", path, name) for name in spellings if name.startswith("-"))
    for name, subcommand in getattr(command, "commands", {}).items():
        if subcommand.callback.__module__.startswith("celery."):
            yield from command_options(subcommand, f"{path}.{name}")


def main() -> None:
    """Print the versions and the sorted lines."""
    lines = {*settings(), *brokers(), *backends(), *command_options(_load("celery.bin.celery:celery"))}
    versions = f"Celery {_load('celery:__version__')} and kombu {_load('kombu:__version__')}"
    sys.stdout.write(f"# Generated by scripts/celery_options.py from {versions}.\n")
    sys.stdout.writelines(f"{' '.join(line)}\n" for line in sorted(lines))


if __name__ == "__main__":
    main()
