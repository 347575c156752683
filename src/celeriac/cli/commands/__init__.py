"""The commands. Each is a module, or a package if it has several files, that defines a click command of its name."""
