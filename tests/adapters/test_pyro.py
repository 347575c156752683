from adapters import served

SYSTEM = served.system("Pyro", "pyro", "Pyro5")
globals().update(served.tests_of(SYSTEM))
