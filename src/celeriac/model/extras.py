"""Advice for a missing optional dependency."""

from __future__ import annotations


def install_advice(extra: str) -> str:
    """Return ``run: COMMAND``, where the command adds an extra from the source that Celeriac was installed from."""
    import shlex  # all are imported lazily: only errors need them
    import sys
    from importlib import metadata

    python = shlex.quote(sys.executable)
    pip = f"{python} -m pip install" if any(metadata.distributions(name="pip")) else f"uv pip install --python {python}"
    return f"run: {pip} {shlex.join(_requirement(extra))}"


def _requirement(extra: str) -> list[str]:
    import json
    from importlib import metadata
    from pathlib import Path
    from urllib.parse import unquote, urlsplit

    named = f"celeriac[{extra}]"
    try:
        # Installers write this file unless the package came from an index (PEP 610).
        origin = json.loads(metadata.distribution("celeriac").read_text("direct_url.json") or "")
        url = urlsplit(origin["url"])
    except (metadata.PackageNotFoundError, ValueError, KeyError):
        return [named]
    folder = origin.get("subdirectory", "")
    if vcs := origin.get("vcs_info"):
        source = f"{vcs['vcs']}+{origin['url']}@{vcs['commit_id']}"
    elif url.scheme != "file":
        source = origin["url"]
    elif (path := Path(unquote(url.path), folder)).exists():
        return ["-e", f"{path}[{extra}]"] if origin.get("dir_info", {}).get("editable") else [f"{path}[{extra}]"]
    else:
        return [named]  # the installed package satisfies the name, so only its dependencies are fetched
    return [f"{named} @ {source}{f'#subdirectory={folder}' if folder else ''}"]
