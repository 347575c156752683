#!/bin/sh
# confluent-kafka 2.16.2 on Kafka 4.3.1: for a group that the ACLs deny, committed() waits out its timeout and raises _TIMED_OUT,
# although the server has answered at once. Only poll() reports the refusal, and only once. Needs Java 17 and Maven.
# Seen: [('_TIMED_OUT', 'GROUP_AUTHORIZATION_FAILED'), ('_TIMED_OUT', None)]
set -eu
folder=$(mktemp -d)
trap 'kill ${server:-} 2>/dev/null; wait; rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/python -m pip install -q confluent-kafka==2.16.2
cat >pom.xml <<'POM'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>local</groupId><artifactId>server</artifactId><version>0</version>
  <dependencies>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>4.3.1</version></dependency>
  </dependencies>
</project>
POM
mvn -q -B org.apache.maven.plugins:maven-dependency-plugin:3.8.1:build-classpath -Dmdep.outputFile=classpath
printf '%s\n' process.roles=broker,controller node.id=0 log.dirs=data controller.listener.names=CONTROLLER \
  controller.quorum.voters=0@127.0.0.1:18093 listeners=PLAINTEXT://127.0.0.1:18092,CONTROLLER://127.0.0.1:18093 \
  authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer allow.everyone.if.no.acl.found=true \
  offsets.topic.num.partitions=1 offsets.topic.replication.factor=1 \
  listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT >server.properties
java -XX:TieredStopAtLevel=1 -cp "$(cat classpath)" kafka.tools.StorageTool format -t Y2VsZXJpYWMtdGVzdHMtMA -c server.properties >log 2>&1
java -XX:TieredStopAtLevel=1 -Xmx512m -cp "$(cat classpath)" kafka.Kafka server.properties >log 2>&1 & server=$!
venv/bin/python - <<'PROGRAM'
import time

from confluent_kafka import Consumer, KafkaException, TopicPartition
from confluent_kafka.admin import AclBinding, AdminClient, NewTopic

settings = {"bootstrap.servers": "127.0.0.1:18092", "log_level": 0}
admin = AdminClient(settings)
admin.list_topics(timeout=180)
admin.create_topics([NewTopic("orders", 1)])["orders"].result()
acl = AclBinding("GROUP", "denied", "LITERAL", "User:ANONYMOUS", "*", "ALL", "DENY")
admin.create_acls([acl])[acl].result()
time.sleep(3)
consumer = Consumer({**settings, "group.id": "denied"})
time.sleep(3)
seen = []
for _ in range(2):
    try:
        consumer.committed([TopicPartition("orders", 0)], timeout=5)
    except KafkaException as exc:
        event = consumer.poll(2)
        seen.append((exc.args[0].name(), None if event is None else event.error().name()))
consumer.close()
print(seen)
assert seen == [("_TIMED_OUT", "GROUP_AUTHORIZATION_FAILED"), ("_TIMED_OUT", None)]
PROGRAM
