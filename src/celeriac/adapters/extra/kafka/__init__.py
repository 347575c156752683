"""The Apache Kafka broker. docs/adr/0071-kafka-consumer-groups.md explains its design."""
