"""The commands. Each is a module, or a package if it has several files, that defines a click command of its name.

`celeriac.cli.command_table` finds them here, and ``celeriac --help`` shows the first line of each module's docstring.
"""
