"""How the workers and their tasks are doing.

`workers.py` lists and steers the workers that are online. `activity.py` counts runs over time, and `stats.py` shows what
is slow. `health.py` finds what is wrong now, with the thresholds in `lateness.py` and the calls from `late_calls.py`, and
`warning_monitor.py` announces it. `_core/monitoring/__init__.py` describes what workers record for all this.
"""
