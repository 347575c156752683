"""The drivers have the names in `tests/arch/foreign_names.py`."""

import subprocess
import sys

from support.paths import ROOT


def test_the_drivers_have_the_names_that_are_private_or_patched():
    drivers = ["Pyro5", "azure.cosmos", "confluent_kafka", "google.cloud.storage", "stomp"]
    subprocess.run([sys.executable, ROOT / "tests/arch/foreign_names.py", *drivers], check=True)
