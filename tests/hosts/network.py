"""Several hosts on one machine: network namespaces on a bridge that can drop their packets.

The bridge, the hosts and their processes live in private namespaces, which have no route to the machine's own network.
The first process in there reads a pipe from the tests. When the tests end in any way, it exits, and the kernel removes
all the rest.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NoReturn

import pytest

from support.servers.process import REQUIRED

_COMMAND_TIMEOUT_S = 60
_PROGRAMS = {"ip": "iproute2", "nft": "nftables", "unshare": "util-linux", "nsenter": "util-linux"}
_UNSHARE = ["unshare", "--net", "--ipc", "--pid", "--mount-proc", "--fork", "--kill-child"]
_SET_UP = """
mount -t tmpfs none /run
mount -t tmpfs none /dev/shm
echo '127.0.0.1 localhost' >/run/hosts
mount --bind /run/hosts /etc/hosts
ip link add name switch up type bridge
nft 'add table bridge faults; add chain bridge faults cuts { type filter hook forward priority 0; }'
echo ready
read -r _
"""
_ADD_HOST = """
ip netns add {name}
ip link add name {name} master switch up type veth peer name eth0 netns {name}
ip -n {name} address add {address}/24 dev eth0
ip -n {name} link set eth0 up
ip -n {name} link set lo up
mkdir /run/{name}
touch /run/{name}.uts
unshare --uts=/run/{name}.uts hostname {name}
echo '{address} {name}' >>/run/hosts
"""


def unavailable(reason: str) -> NoReturn:
    """Skip the test, or fail it if everything is required to be there."""
    if REQUIRED:
        pytest.fail(reason)
    pytest.skip(reason)


def _output_of(command: list[str], environment: Mapping[str, str] | None = None) -> str:
    done = subprocess.run(
        command,
        env=environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=_COMMAND_TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, f"{shlex.join(command)}\n{done.stdout}\n{done.stderr}"
    return done.stdout.strip()


class Network:
    """Hosts that reach each other by name, and nothing else. Their logs are written to `folder`."""

    def __init__(self, folder: Path) -> None:
        for program, package in _PROGRAMS.items():
            if shutil.which(program) is None:
                unavailable(f"{program} is missing (Linux only; on Debian and Ubuntu: apt-get install {package})")
        self.folder = folder
        self.hosts: list[Host] = []
        self.processes: list[subprocess.Popen[bytes]] = []
        self._holder = subprocess.Popen(
            [*_UNSHARE, "sh", "-ec", _SET_UP],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        if self._holder.stdout.readline() != "ready\n":
            _, errors = self._holder.communicate(timeout=_COMMAND_TIMEOUT_S)
            unavailable(f"cannot make a network of namespaces, which needs root: {errors.strip()}")
        namespaces = f"/proc/{self._holder.pid}/ns"
        self.enter = ["nsenter", f"--target={self._holder.pid}", "--net", "--ipc", "--mount"]
        self.enter += [f"--pid={namespaces}/pid_for_children", f"--wd={folder}"]

    def shell(self, script: str) -> str:
        """Run a script beside the bridge, and return its output."""
        return _output_of([*self.enter, "sh", "-ec", script])

    def add(self, name: str) -> Host:
        """Connect a new host."""
        host = Host(self, name, address=f"10.77.0.{len(self.hosts) + 1}")
        self.shell(_ADD_HOST.format(name=name, address=host.address))
        self.hosts.append(host)
        return host

    def cut(self, host: Host, others: Iterable[Host]) -> None:
        """Drop all packets between this host and the others. Neither side is told."""
        addresses = ", ".join(other.address for other in others if other is not host)
        rule = "add rule bridge faults cuts"
        outgoing = f"{rule} ip saddr {host.address} ip daddr {{ {addresses} }} drop"
        incoming = f"{rule} ip daddr {host.address} ip saddr {{ {addresses} }} drop"
        self.shell(f"nft '{outgoing}; {incoming}'")

    def heal(self) -> None:
        """Deliver all packets again."""
        self.shell("nft flush chain bridge faults cuts")

    def close(self) -> None:
        """End every process, and remove the hosts with their disks."""
        self._holder.communicate(timeout=_COMMAND_TIMEOUT_S)
        for process in self.processes:
            process.wait(_COMMAND_TIMEOUT_S)


class Host:
    """One machine. Its processes have its name and address, and the variables in `environment`."""

    def __init__(self, network: Network, name: str, address: str) -> None:
        self.network = network
        self.name = name
        self.address = address
        self.disk = f"/run/{name}"
        """A folder in memory, which only the hosts see."""
        self.log = network.folder / f"{name}.log"
        self.environment = dict(os.environ)

    def _command(self, words: Iterable[object]) -> list[str]:
        namespaces = [f"--net=/run/netns/{self.name}", f"--uts=/run/{self.name}.uts"]
        # The first nsenter would stop together with its child, and never go on. So its child is a shell.
        shell = ["sh", "-c", '"$@"; exit', "sh"]
        return [*self.network.enter, *shell, "nsenter", *namespaces, *map(str, words)]

    def run(self, *words: object) -> str:
        """Run a command, which must succeed, and return its output."""
        return _output_of(self._command(words), self.environment)

    def start(self, *words: object) -> None:
        """Start a program in the background, with its output in the host's log."""
        with self.log.open("ab") as log:
            process = subprocess.Popen(
                self._command(words), env=self.environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self.network.processes.append(process)

    def output(self) -> str:
        """Return all that its programs have logged."""
        return self.log.read_text(errors="replace")

    def silence(self) -> None:
        """Drop all its packets, also those of hosts that are added later. Its processes go on."""
        rule = "add rule bridge faults cuts"
        self.network.shell(f"nft '{rule} ip saddr {self.address} drop; {rule} ip daddr {self.address} drop'")

    def signal(self, name: str) -> None:
        """Send a signal, such as ``STOP``, to all its processes."""
        # A process may have ended with its parent.
        self.network.shell(f"kill -{name} $(ip netns pids {self.name}) || true")

    def power_off(self) -> None:
        """Kill its processes, without the other hosts seeing their connections end."""
        self.silence()
        self.signal("KILL")

    def set_clock_ahead(self, seconds: int) -> None:
        """Put the clock ahead for the processes that start from now on."""
        if shutil.which("cc") is None:
            unavailable("a C compiler is missing (on Debian and Ubuntu: apt-get install gcc)")
        source = Path(__file__).with_name("clock_ahead.c")
        library = f"{self.network.folder}/{self.name}-clock.so"
        _output_of(["cc", "-shared", "-fPIC", f"-DAHEAD_S={seconds}", "-o", library, str(source)])
        self.environment["LD_PRELOAD"] = library
        assert int(self.run("date", "+%s")) > time.time() + seconds - 2
