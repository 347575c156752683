"""An MCP server on standard input and output, whose tool is that of `agent_jobs`."""

import time
from pathlib import Path

from mcp.server import MCPServer

server = MCPServer("orders")


def note(text):
    with Path("calls").open("a", encoding="utf-8") as file:
        file.write(f"{text}\n")


@server.tool()
def pay() -> str:
    note("tool")
    while not Path("tool.go").exists():
        time.sleep(0.02)
    note("paid")
    return "paid"


server.run()
