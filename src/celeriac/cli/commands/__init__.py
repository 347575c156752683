"""The commands. Each is a module, or a package if it has several files, that defines a click command of its name.

`celeriac.cli.program` finds them here, and shows the first line of a module's docstring in ``celeriac --help``.
"""
