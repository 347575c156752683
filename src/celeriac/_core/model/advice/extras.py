"""Advice for a missing optional dependency."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

from celeriac._core.model.advice.shell import quote


@contextmanager
def importing_extra(extra: str, *, needed_by: str) -> Generator[None]:
    """Enclose the imports of a public module that needs an extra, so that a missing package names the install command.

    The error stays a `ModuleNotFoundError`, which is what a program catches around an optional import.
    """
    try:
        yield
    except ModuleNotFoundError as error:
        package, _, _ = (error.name or "").partition(".")
        text = f"{needed_by} needs the package {package}; run: {install_command(extra)}"
        raise ModuleNotFoundError(text, name=error.name) from None


def install_command(extra: str) -> str:
    """Return the command that adds an extra from the source that Celeriac was installed from.

    The command never asks an index for the name ``celeriac``, which may be somebody else's package there.
    """
    if requirements := _from_origin(extra) or _packages_of(extra):
        return pip_command(*requirements)
    return f'{pip_command()} ".[{extra}]"  # in your clone of Celeriac'


def pip_command(*requirements: str) -> str:
    """Return the command that installs these requirements for this interpreter, with uv if it has no pip."""
    import sys  # both are imported lazily: only errors need them
    from importlib import metadata

    python = quote(sys.executable)
    pip = f"{python} -m pip install" if any(metadata.distributions(name="pip")) else f"uv pip install --python {python}"
    return " ".join([pip, *map(quote, requirements)])


def _from_origin(extra: str) -> list[str]:
    import json
    from importlib import metadata
    from pathlib import Path
    from urllib.parse import urlsplit
    from urllib.request import url2pathname

    try:
        # Installers write this file unless the package came from an index (PEP 610).
        origin = json.loads(metadata.distribution("celeriac").read_text("direct_url.json") or "")
        url = urlsplit(origin["url"])
    except (metadata.PackageNotFoundError, ValueError, KeyError):
        return []

    folder = origin.get("subdirectory", "")
    if vcs := origin.get("vcs_info"):
        source = f"{vcs['vcs']}+{origin['url']}@{vcs['commit_id']}"
    elif url.scheme != "file":
        source = origin["url"]
    elif (path := Path(url2pathname(url.path), folder)).exists():
        return ["-e", f"{path}[{extra}]"] if origin.get("dir_info", {}).get("editable") else [f"{path}[{extra}]"]
    else:
        return []

    return [f"celeriac[{extra}] @ {source}{f'#subdirectory={folder}' if folder else ''}"]


def _packages_of(extra: str) -> list[str]:
    import re
    from importlib import metadata

    try:
        declared = metadata.requires("celeriac") or []
    except metadata.PackageNotFoundError:
        return []
    marker = re.compile(rf"extra == ['\"]({extra.replace(',', '|')})['\"]")
    return [line.partition(";")[0] for line in declared if marker.search(line)]
