"""The version of a build, and the module through which the package knows it.

A version is ``0.1.0.dev3950+g1a2b3c4d5``: the next release, the number of commits so far, and the last commit. Tags and
uncommitted changes do not count, so every full clone of a commit gives the same version. ``shim/`` and ``conformance/``
rely on that to require the build of their own commit.
"""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from setuptools_scm import get_version

NEXT_RELEASE = "0.1.0"

_ROOT = Path(__file__).parent
_MODULE = "celeriac/_version.py"


def version_from_git() -> str:
    """Return the version of this tree. An archive has the number 0, and a copy without git's data also lacks the hash."""
    try:
        return get_version(
            root=_ROOT,
            fallback_root=_ROOT,
            git_describe_command=["git", "describe", "--exclude=*"],  # without a tag, all commits are counted
            version_scheme=lambda found: f"{NEXT_RELEASE}.dev{found.distance}",
            local_scheme=lambda found: found.format_with("+{node}"),
        )
    except LookupError:
        return f"{NEXT_RELEASE}.dev0+unknown"


class VersionModuleHook(BuildHookInterface):
    """Adds `celeriac._version` to a wheel, so that an import needs neither git nor the slow `importlib.metadata`."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Write the module. Hatchling's `version` is the kind of wheel, ``standard`` or ``editable``."""
        self._scratch = TemporaryDirectory()

        # Only an editable installation writes into the source, which may otherwise be read-only.
        if version == "editable":
            module = _ROOT / "src" / _MODULE
        else:
            module = Path(self._scratch.name, "_version.py")
            build_data["force_include"][str(module)] = _MODULE

        text = (
            f'"""The version of this build. hatch_build.py writes it."""\n\n__version__ = "{self.metadata.version}"\n'
        )
        # uv takes a source file with a new time for a reason to build again.
        if not module.exists() or module.read_text("utf-8") != text:
            module.write_text(text, "utf-8")

    def finalize(self, *_: object) -> None:
        """Delete the temporary module."""
        self._scratch.cleanup()
