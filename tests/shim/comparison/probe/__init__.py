"""The program that records facts. It runs in the environment of each library, so it cannot import pytest or `support`.

Each stage is a process of its own, such as ``python -m shim.comparison.probe client``. The stages of one run share their
working directory, in which `records.py` keeps its files.
"""
