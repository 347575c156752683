"""Only `celeriac._core.system` knows the operating system and the interpreter."""

from __future__ import annotations

import ast
import re

from arch.source import imports, modules, nodes

ONE_SYSTEM = re.compile(
    r"(fcntl|resource|pwd|grp|termios|tty|pty|posix|msvcrt|_winapi|winreg|psutil|celeriac\._core\.system\.(posix|windows))(\..*)?"
    r"|sys\.platform"
    r"|os\.(name|uname|fork|register_at_fork|kill|killpg|exec\w+|wait\w*|W[A-Z]{4,}|EX_\w+|[gs]ete?[ug]id|[gs]etgroups|setsid"
    r"|chown|mkfifo|pread|pwrite|readv|writev|getloadavg|O_(CLOEXEC|NOFOLLOW|NONBLOCK|NOCTTY))"
    r"|select\.(poll|epoll|POLL\w+)"
    r"|socket\.(AF_UNIX|MSG_DONTWAIT|SOCK_NONBLOCK|SCM_RIGHTS)"
    r"|signal\.(SIG(?!INT|TERM|_)\w+|pthread_\w+|alarm|setitimer)"
    r"|gc\.(freeze|set_threshold)|sys\.(getrefcount|implementation)|ctypes\.pythonapi|__pypy__"
    r"|time\.(clock_gettime|CLOCK_\w+)"
)


def test_no_other_package_uses_a_name_that_only_one_system_has():
    found: dict[str, set[str]] = {}
    for module in modules():
        if module.package != "_core.system":
            names = {each.target for each in imports(module)} | {
                f"{node.value.id}.{node.attr}"
                for node in nodes(module.tree)
                if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name)
            }
            if used := set(filter(ONE_SYSTEM.fullmatch, names)):
                found[module.name.removeprefix("celeriac.")] = used
    assert not found
