#!/bin/sh
# Qpid Broker-J 10.1.0, AMQP 1.0: the header first-acquirer stays true for a message that another link has acquired and
# released, although true means that no other link has had it. A consumer cannot tell such a redelivery from a first one.
# Seen, as (first-acquirer, delivery-count): first link (True, 0), second link (True, 0)
set -eu
folder=$(mktemp -d)
trap 'kill ${server:-} 2>/dev/null; wait; rm -rf "$folder"' EXIT
cd "$folder"
cat >pom.xml <<'POM'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>local</groupId><artifactId>finding</artifactId><version>0</version>
  <dependencies><dependency>
    <groupId>org.apache.qpid</groupId><artifactId>qpid-broker</artifactId><version>10.1.0</version>
    <exclusions>
      <exclusion><groupId>*</groupId><artifactId>qpid-bdbstore</artifactId></exclusion>
      <exclusion><groupId>*</groupId><artifactId>qpid-broker-plugins-amqp-1-0-protocol-bdb-link-store</artifactId></exclusion>
    </exclusions>
  </dependency></dependencies>
</project>
POM
mvn -q -B org.apache.maven.plugins:maven-dependency-plugin:3.8.1:build-classpath -Dmdep.outputFile=classpath
python3 -m venv venv
venv/bin/python -m pip install -q python-qpid-proton==0.40.0
cat >initial.json <<'SETTINGS'
{
  "name": "finding", "modelVersion": "9.0",
  "authenticationproviders": [{"name": "anyone", "type": "Anonymous"}],
  "ports": [{"name": "amqp", "port": 18674, "bindingAddress": "127.0.0.1", "authenticationProvider": "anyone",
    "virtualhostaliases": [{"name": "any", "type": "hostnameAlias"}, {"name": "default", "type": "defaultAlias"}]}],
  "virtualhostnodes": [{"name": "default", "type": "Memory", "defaultVirtualHostNode": true,
    "virtualHostInitialConfiguration": "{\"type\": \"Memory\", \"queues\": [{\"name\": \"orders\"}]}"}]
}
SETTINGS
java -Xmx256m -cp "$(cat classpath)" org.apache.qpid.server.Main -icp initial.json -prop "qpid.work_dir=$folder" >log 2>&1 &
server=$!
for _ in $(seq 120); do grep -q 'Qpid Broker Ready' log && break; sleep 1; done
venv/bin/python - <<'PROGRAM'
from proton import Message
from proton.utils import BlockingConnection


def receive_and_release():
    connection = BlockingConnection("amqp://127.0.0.1:18674", timeout=30)
    receiver = connection.create_receiver("orders", credit=0)
    message = receiver.receive(timeout=30)
    receiver.release(delivered=False)
    connection.close()
    return message.first_acquirer, message.delivery_count


connection = BlockingConnection("amqp://127.0.0.1:18674", timeout=30)
connection.create_sender("orders").send(Message("a", first_acquirer=True))
connection.close()
first, second = receive_and_release(), receive_and_release()
print(f"first link {first}, second link {second}")
assert first == second == (True, 0)
PROGRAM
