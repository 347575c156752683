"""AMQP 0-9-1 client: connections, channels, heartbeats and publisher confirms.

- The *opener* of a channel is the code that has opened it, and receives its events.
- The *reading thread* is whichever thread reads the socket at the moment. Any thread that waits for a reply may take
  this role, but only one at a time (`ReadCoordinator`).
- A program may have a *dedicated reader*, a fixed thread that waits for input in an event loop, as a node does.
"""
