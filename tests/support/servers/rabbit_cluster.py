"""A RabbitMQ cluster."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from support.servers.process import Process
from support.servers.rabbit import RabbitServer


class Member(RabbitServer):
    """A cluster node. All nodes share the first node's epmd, which keeps running when a node stops."""

    def __init__(self, folder: Path, first: Member | None = None) -> None:
        super().__init__(folder)
        if first is not None:
            self._epmd = first._epmd
            self.environment = {**self._environment(folder), "ERL_EPMD_PORT": str(first._epmd_port)}
            shutil.copy(first.folder / ".erlang.cookie", folder)

    def kill(self) -> None:
        """Kill the node, but not epmd. Idempotent."""
        Process.kill(self)

    def stop(self) -> None:
        """Shut the node down gracefully, but not epmd. Idempotent."""
        Process.stop(self)


@contextmanager
def cluster(folder: Path, size: int = 3) -> Iterator[list[Member]]:
    """Run a cluster of `size` nodes, and yield them."""
    members: list[Member] = []
    with ExitStack() as stack:
        for number in range(size):
            member = Member(folder / f"rabbitmq-{number}", members[0] if members else None)
            stack.callback(RabbitServer.kill, member)
            members.append(member)
            member.start()
            if number:
                member.ctl("stop_app")
                member.ctl("join_cluster", members[0].node)
                member.ctl("start_app")
        assert members[0].evaluate("length(rabbit_nodes:all_running()).") == str(size)
        yield members
