"""The logging setup of a process, the formatters, and the log lines about tasks.

A worker consists of several processes, whose lines should have one format and name the task that they belong to. Read
`setup.py` first, which each process calls. `format.py` has the formatters, and `tasks.py` writes the lines about what
happens to a task. `redirect.py` sends what a task prints to the log, and `capture.py` keeps the lines of each run for
an operator.
"""
