"""Consuming from RabbitMQ: prefetch, unacknowledged deliveries, hold queues and settlement.

- The *unacked table* (`UnackedTable`) has all unacknowledged deliveries of this process.
- A *feed* (`QueueFeed`) is the state of this process's consumption from one queue: its consumers, and the deliveries
  that are ready for the next `take`.
- To *widen* the prefetch window of a queue is to add a consumer. To *narrow* it is to cancel its consumers and requeue
  the deliveries that the node has not taken.
- A relayed copy is *in flight* until it arrives from the hold queue. It is an *orphan* if no delivery waits for it.
- A queue with a *single active consumer* delivers to one consumer only. Its other consumers are *standbys*.
"""
