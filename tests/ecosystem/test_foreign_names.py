"""The libraries that the other environments lack have the names in `tests/arch/foreign_names.py`."""

import subprocess

from ecosystem.conftest import install_python
from support.paths import ROOT


def test_the_newest_versions_have_the_names_that_are_private_or_patched(tmp_path):
    libraries = ["pg8000", "sphinx", "wrapt"]
    # The stand-in for web2py imports `pydal._compat`, which the newest pydal no longer has.
    web2py = ["web2py-gluon", "pydal==20260520.0", "legacy-cgi; python_version >= '3.13'"]
    python = install_python("foreign-names", *libraries, *web2py)
    subprocess.run([python, ROOT / "tests/arch/foreign_names.py", *libraries, "gluon"], cwd=tmp_path, check=True)
