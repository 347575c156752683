"""Run the stage that the command line names."""

import importlib
import sys
import warnings

warnings.simplefilter("ignore")
importlib.import_module(f"{__package__}.{sys.argv[1]}").observe()
