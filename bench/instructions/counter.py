"""Building the Valgrind tool in counter.c, and reading its counts."""

from __future__ import annotations

import os
import platform
import shutil
import struct
import subprocess
from pathlib import Path
from typing import NamedTuple

from bench.redis_server import BenchError

_PACKAGES = {"valgrind": "valgrind", "pkg-config": "pkg-config", "cc": "gcc", "nm": "binutils"}
"""The programs that are needed, with their Debian packages."""
_COMPILER_FLAGS = ("-O2", "-fno-stack-protector", "-fno-builtin", "-fno-pie")
_PLATFORM_FLAGS = ("-DVGA_amd64", "-DVGO_linux", "-DVGP_amd64_linux")
_LINKER_FLAGS = ("-no-pie", "-static", "-nodefaultlibs", "-nostartfiles", "-u", "_start", "-Wl,--build-id=none")
_VALGRIND_OPTIONS = ("--tool=counter", "--quiet", "--vgdb=no", "--vex-guest-chase=no")
_COUNTS = struct.Struct("QQ")
_BUILD_S = 120


class Counts(NamedTuple):
    """What the threads of one process have executed."""

    instructions: int
    system_calls: int


class InstructionCounter:
    """The tool, which is compiled into `folder`. Raises BenchError if that is not possible."""

    def __init__(self, folder: Path) -> None:
        _check_tools()
        tool = folder / "counter-amd64-linux"
        source = Path(__file__).with_name("counter.c")
        (load_address,) = _output_words("pkg-config", "--variable=valt_load_address", "valgrind")
        libraries = _output_words("pkg-config", "--cflags", "--libs", "valgrind")
        flags = [*_COMPILER_FLAGS, *_PLATFORM_FLAGS, *_LINKER_FLAGS, f"-Wl,-Ttext-segment={load_address}"]
        _output_words("cc", source, "-o", tool, *flags, *libraries)

        symbols = _output_words("nm", tool)  # the address, type and name of each
        self._address = int(symbols[symbols.index("process_counts") - 2], 16)
        self.wrapper = ("env", "VALGRIND_LAUNCHER=valgrind", str(tool), *_VALGRIND_OPTIONS)
        """Put this before a command to count its process and those that it forks."""

    def read(self, pid: int) -> Counts:
        """Return the counts of a process that was started with `wrapper`."""
        with Path(f"/proc/{pid}/mem").open("rb", buffering=0) as memory:
            data = os.pread(memory.fileno(), _COUNTS.size, self._address)
        return Counts(*_COUNTS.unpack(data))


def _check_tools() -> None:
    if (platform.system(), platform.machine()) != ("Linux", "x86_64"):
        raise BenchError("counting instructions needs Linux on x86-64; elsewhere, use make bench-ordinary")
    missing = [program for program in _PACKAGES if shutil.which(program) is None]
    if missing:
        packages = " ".join(_PACKAGES[program] for program in missing)
        raise BenchError(f"not on the PATH: {', '.join(missing)}; on Debian and Ubuntu: apt-get install {packages}")
    if subprocess.run(["pkg-config", "--exists", "valgrind"], timeout=_BUILD_S, check=False).returncode:
        raise BenchError("pkg-config does not find Valgrind's headers; install Valgrind's development package")


def _output_words(*command: str | Path) -> list[str]:
    process = subprocess.run(command, capture_output=True, text=True, timeout=_BUILD_S, check=False)
    if process.returncode:
        raise BenchError(f"the counter cannot be built, because {command[0]} failed:\n{process.stderr}")
    return process.stdout.split()
