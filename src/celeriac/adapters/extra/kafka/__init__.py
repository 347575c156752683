"""The Apache Kafka broker. docs/design/other-systems.md explains its design.

- Kafka assigns each partition to one *Kafka member*, a consumer in the topic's group, which then owns it. It assigns
  them anew in a *rebalance* whenever a member joins or leaves.
- An *offset commit* stores an offset of a partition for a group, together with a short text of metadata. Celeriac lists
  the unfinished records there, so the commit has the whole *partition progress*.
- The *claimant* of a record is the member that has claimed it. A claim outlasts a rebalance, so a claimant may no
  longer own the partition. Its *report* then says what it still holds, until when, and what it has finished.
- A *countdown* is a message that is not due yet. A long one waits in the *delay topic* of its queue.
"""
