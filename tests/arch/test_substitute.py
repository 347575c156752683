"""Our code uses only the part of msgspec that PyPy's substitute has."""

from __future__ import annotations

import ast
import inspect
import os
import subprocess
import sys
from collections.abc import Iterator

import pytest

from support.paths import ROOT
from support.substitute import FOLDER, load_substitute

SOURCES = [path for folder in ("src", "shim/src", "conformance/src") for path in (ROOT / folder).rglob("*.py")]
REFUSED_ON_PYPY = {
    "arguments.py: msgspec.json.schema",
    "arguments.py: msgspec.json.schema_components",
    "openapi.py: msgspec.json.schema_components",
    "shapes.py: msgspec.inspect",
}
"""The gateway needs the schemas, and refuses to start there. Without `inspect`, a wait records only the name of its type."""

# Importing a module creates its structs and decoders. A struct that nothing decodes may have any annotation.
IMPORT_ALL = """
import importlib, sys
from support.substitute import load_substitute

substitute = load_substitute()
for name in ("", ".json", ".msgpack", ".structs"):
    sys.modules["msgspec" + name] = sys.modules[substitute.__name__ + name]
for name in sys.argv[1:]:
    try:
        importlib.import_module(name)
    except ModuleNotFoundError as exc:  # the driver of an adapter
        assert "msgspec" not in exc.name and "celeriac" not in exc.name, exc

def subclasses(cls):
    return [found for each in cls.__subclasses__() for found in (each, *subclasses(each))]

for struct in subclasses(substitute.Struct):
    print(struct.__module__)
"""


def missing_parts(source: str) -> Iterator[str]:
    """Yield the names of msgspec, and the arguments of its functions, that the source uses and the substitute lacks."""
    nodes = list(ast.walk(ast.parse(source)))
    imported = {}
    for node in nodes:
        if isinstance(node, ast.Import):
            imported |= {each.asname or each.name: each.name for each in node.names}
        elif isinstance(node, ast.ImportFrom):
            imported |= {each.asname or each.name: f"{node.module}.{each.name}" for each in node.names}
    imported = {name: target for name, target in imported.items() if target.partition(".")[0] == "msgspec"}

    def dotted(node: ast.AST) -> str | None:
        if isinstance(node, ast.Attribute):
            owner = dotted(node.value.func if isinstance(node.value, ast.Call) else node.value)
            return f"{owner}.{node.attr}" if owner and find(owner) is not None else None
        return imported.get(node.id) if isinstance(node, ast.Name) else None

    def find(name: str) -> object:
        found = load_substitute()
        for part in name.split(".")[1:]:
            found = getattr(found, part, None)
        return found

    def is_result(name: str) -> bool:
        return inspect.isfunction(find(name.rpartition(".")[0]))

    names = {*imported.values(), *filter(None, map(dotted, nodes))}
    yield from (name for name in names if find(name) is None and not is_result(name))
    for node in nodes:
        if isinstance(node, ast.Call) and (name := dotted(node.func)) and (function := find(name)):
            keywords = {each.arg: None for each in node.keywords if each.arg}
            try:
                function(**keywords) if name == "msgspec.Meta" else inspect.signature(function).bind_partial(**keywords)
            except TypeError:
                yield f"{name}({', '.join(keywords)})"
    attributes = {node.attr for node in nodes if isinstance(node, ast.Attribute) and node.attr.startswith("__struct_")}
    yield from (name for name in attributes if not hasattr(load_substitute().Struct, name))


def python(*arguments: str, path: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "PYTHONPATH": path}
    command = [sys.executable, *arguments]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)


@pytest.mark.slow
def test_every_name_and_argument_that_we_use_exists_in_the_substitute():
    texts = {path: path.read_text(encoding="utf-8") for path in SOURCES}
    users = {path: text for path, text in texts.items() if "msgspec" in text or "__struct_" in text}
    assert {f"{path.name}: {part}" for path, text in users.items() for part in missing_parts(text)} == REFUSED_ON_PYPY


@pytest.mark.parametrize(
    ("source", "part"),
    [
        ("from msgspec.structs import fields", "msgspec.structs.fields"),
        ("import msgspec.yaml", "msgspec.yaml"),
        ("import msgspec; msgspec.json.Encoder().encode_into", "msgspec.json.Encoder.encode_into"),
        ("from msgspec import json as codec; codec.Decoder(strict=False)", "msgspec.json.Decoder(strict)"),
        ("from msgspec import Meta; Meta(multiple_of=2)", "msgspec.Meta(multiple_of)"),
        ("cls.__struct_config__", "__struct_config__"),
    ],
)
def test_a_part_that_the_substitute_lacks_is_found(source, part):
    assert list(missing_parts(source)) == [part]


@pytest.mark.slow
def test_our_structs_and_decoders_can_be_created_with_the_substitute():
    modules = [
        ".".join(path.relative_to(ROOT / "src").with_suffix("").parts)
        for path in (ROOT / "src" / "celeriac").rglob("*.py")
        if "msgspec" in path.read_text(encoding="utf-8") and not {"windows", "posix"}.intersection(path.parts)
    ]
    done = python("-c", IMPORT_ALL, *modules, path=str(ROOT / "tests"))
    assert done.returncode == 0, done.stderr
    assert {"celeriac._core.model.message", "celeriac._core.wire.ipc", "celeriac.console.endpoint"} <= set(
        done.stdout.split()
    )


def test_the_substitute_refuses_to_run_on_cpython():
    done = python("-c", "import msgspec", path=str(FOLDER))
    assert "ImportError: this is Celeriac's substitute for msgspec, which is only for PyPy" in done.stderr
