"""What a figure was measured on, because absolute times mean little without it."""

from __future__ import annotations

import os
import platform
from pathlib import Path


def describe_machine(python_version: str = platform.python_version()) -> str:
    """Return the processor, the number of cores and the version of Python, as a phrase."""
    return f"{os.cpu_count()} cores ({_processor()}), Python {python_version}"


def _processor() -> str:
    """Return the processor's model as Linux names it, or only the architecture where it names none."""
    first_core = Path("/proc/cpuinfo").read_text().partition("\n\n")[0]
    fields = {}
    for line in first_core.splitlines():
        name, _, value = line.partition(":")
        fields[name.strip()] = value.strip()

    if "model name" not in fields:
        return platform.machine()

    # A virtual machine may have one name for several generations, which these numbers tell apart.
    return f"{fields['model name']}, family {fields.get('cpu family')}, model {fields.get('model')}"
