"""The entry point of ``celery`` and ``python -m celery``, which run Celeriac's command line."""

from __future__ import annotations

import sys

from celeriac.cli import main as _main


def main() -> None:
    """Run the command line and exit with its status."""
    sys.exit(_main(prog_name="celery"))


if __name__ == "__main__":
    main()
