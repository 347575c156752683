"""Ordinary workloads on Celeriac, an earlier commit and other task queues: `python -m bench.ordinary`."""
