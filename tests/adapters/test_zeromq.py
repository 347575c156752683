from adapters import served

SYSTEM = served.system("ZeroMQ", "zeromq", "zmq")
globals().update(served.tests_of(SYSTEM))
