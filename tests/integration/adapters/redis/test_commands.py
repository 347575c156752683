"""What we ask of a server is what Redis 6.2 has, which Valkey shares: commands, subcommands, and what scripts may do."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

import celeriac
from celeriac.adapters.redis.client.connection import MIN_VERSION, RedisConnection
from celeriac.adapters.redis.client.scripts import script
from celeriac.adapters.redis.client.url import RedisAddress

pytestmark = pytest.mark.slow

SOURCE = Path(celeriac.__file__).parent
LUA = sorted((SOURCE / "adapters" / "redis" / "lua").glob("*.lua"))
MODULES = sorted((SOURCE / "adapters" / "redis").rglob("*.py"))

CALL = re.compile(r"""redis\.p?call\(\s*['"](\w+)['"](?:\s*,\s*['"](\w+)['"])?""")
QUOTED = re.compile(r"""['"]([A-Z]{2,})['"]""")
NEWER_IN_LUA = {
    "#!lua": "7.0",
    "redis.acl_check_cmd": "7.0",
    "redis.REDIS_VERSION": "7.0",
    "redis.register_function": "7.0",
    "server.call": "Valkey only",
}
"""What scripts may not use: with it they would not run on 6.2."""

WITH_FALLBACK = {("records.lua", "SPUBLISH")}
"""Newer commands that a script tries with `redis.pcall`, and does without."""

EXPIRING = {"EXPIRE", "PEXPIRE", "EXPIREAT", "PEXPIREAT"}
CONDITIONS = {"NX", "XX", "GT", "LT"}
"""Of these commands since 7.0 only."""


@pytest.fixture(scope="module")
def since(redis_server):
    """Command or subcommand ("CLIENT|ID") in capitals -> the version it came with, as the server itself tells."""
    link = RedisConnection(RedisAddress.parse(redis_server.url(), {}))
    link.connect()
    found = {}
    for name, facts in pairs(link.call("COMMAND", "DOCS")):
        told = dict(pairs(facts))
        found[name.decode().upper()] = told[b"since"].decode()
        for sub, more in pairs(told.get(b"subcommands", [])):
            found[sub.decode().upper()] = dict(pairs(more))[b"since"].decode()
    link.close()
    return found


def pairs(reply):
    return list(zip(reply[::2], reply[1::2], strict=True))


def is_newer(version):
    return tuple(int(part) for part in version.split(".")[:2]) > MIN_VERSION


def too_new(since, first, second):
    """The name and version of a command that 6.2 does not have, or nothing."""
    name = first.upper()
    if name not in since:
        return f"{name}, which the server does not know"
    sub = f"{name}|{second.upper()}" if second else ""
    version = since.get(sub, since[name])
    return f"{sub or name}, since {version}" if is_newer(version) else ""


def words_of(node):
    """The constant text at the beginning of a tuple, a list, or the arguments of a call, up to the first that is none."""
    items = node.elts if isinstance(node, (ast.Tuple, ast.List)) else node.args
    words = []
    for item in items:
        if not (isinstance(item, ast.Constant) and isinstance(item.value, str)):
            break
        words.append(item.value)
    return words


def commands_in(tree, known):
    """What looks like a command: capitals that a server knows, at the front of a tuple, a list, or arguments."""
    for node in ast.walk(tree):
        if isinstance(node, (ast.Tuple, ast.List, ast.Call)):
            words = words_of(node)
            if words and re.fullmatch(r"[A-Z]{2,}", words[0]) and words[0] in known:
                yield node.lineno, words


def test_scripts_use_no_command_that_is_newer(since):
    wrong = []
    for path in LUA:
        text = path.read_text()
        # A name may be chosen at run time: then it stands between quotes elsewhere.
        calls = CALL.findall(text) + [(word, "") for word in QUOTED.findall(text) if word in since]
        for first, second in calls:
            if (path.name, first) in WITH_FALLBACK:
                assert f"redis.call('{first}'" not in text
                continue
            if found := too_new(since, first, second if f"{first}|{second}".upper() in since else ""):
                wrong.append(f"{path.name} calls {found}")
    assert LUA
    assert not wrong


def test_modules_use_no_command_that_is_newer(since):
    wrong = []
    seen = set()
    for path in MODULES:
        for line, words in commands_in(ast.parse(path.read_text()), since):
            second = words[1] if len(words) > 1 and f"{words[0]}|{words[1]}".upper() in since else ""
            seen.add(words[0])
            if found := too_new(since, words[0], second):
                wrong.append(f"{path.name}:{line} sends {found}")
    assert {"HELLO", "EVALSHA", "LPUSH", "BLMOVE"} <= seen
    assert not wrong


def test_no_lifetime_is_set_under_a_condition():
    wrong = []
    for path in (*LUA, *MODULES):
        for line in path.read_text().splitlines():
            words = set(re.findall(r"""['"](\w+)['"]""", line.upper()))
            if words & EXPIRING and words & CONDITIONS and not words & {"SET", "ZADD"}:
                wrong.append(f"{path.name}: {line.strip()}")
    assert not wrong


def test_scripts_use_nothing_else_that_is_newer():
    wrong = [
        f"{path.name}: {name} ({why})" for path in LUA for name, why in NEWER_IN_LUA.items() if name in path.read_text()
    ]
    assert not wrong


def test_every_script_is_one_the_server_takes(redis_server):
    with redis_server.client() as client:
        for path in LUA:
            made = script(path.stem)
            assert client.script_load(made.text) == made.sha


def test_the_version_check_detects_commands_that_are_too_new(since):
    assert too_new(since, "blmpop", "") == "BLMPOP, since 7.0.0"
    assert too_new(since, "CLIENT", "NO-EVICT") == "CLIENT|NO-EVICT, since 7.0.0"
    assert too_new(since, "CLIENT", "ID") == ""
    assert too_new(since, "nonsense", "") == "NONSENSE, which the server does not know"
    tree = ast.parse(
        "line.run([('EXPIRETIME', key), ['LCS', 'a', 'b']]); link.call('LPUSH', key); ('Text', 1); ('NX',)"
    )
    assert sorted(words[0] for _, words in commands_in(tree, since)) == ["EXPIRETIME", "LCS", "LPUSH"]
