"""Everything that differs between operating systems, and in `interpreter` between CPython and PyPy.

Each subject has an interface module here, which takes its functions from `posix` or `windows` once, at import. Other
packages import only the interface modules, and ask for a capability instead of the name of the system.
"""
