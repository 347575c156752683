from support.servers.catalog import Server

_JAR = "/usr/share/activemq/bin/activemq.jar"
_CONFIGURATION = """\
<beans xmlns="http://www.springframework.org/schema/beans" xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance"
  xsi:schemaLocation="
    http://www.springframework.org/schema/beans http://www.springframework.org/schema/beans/spring-beans.xsd
    http://activemq.apache.org/schema/core http://activemq.apache.org/schema/core/activemq-core.xsd">
  <broker xmlns="http://activemq.apache.org/schema/core" dataDirectory="{folder}/data" useJmx="false"
    schedulerSupport="{scheduler}">
    <plugins><simpleAuthenticationPlugin><users>
      <authenticationUser username="test" password="test" groups="users"/>
    </users></simpleAuthenticationPlugin></plugins>
    <transportConnectors><transportConnector uri="stomp://127.0.0.1:{port}"/></transportConnectors>
  </broker>
</beans>
"""


def command(run, scheduler="true"):
    path = run.folder / "activemq.xml"
    path.write_text(_CONFIGURATION.format(folder=run.folder, port=run.port, scheduler=scheduler))
    folders = ["-Dactivemq.home=/usr/share/activemq", f"-Dactivemq.base={run.folder}"]
    return ["java", "-Xmx512m", "-XX:TieredStopAtLevel=1", *folders, "-jar", _JAR, "start", f"xbean:file:{path}"]


SERVER = Server("ActiveMQ 5.17", "real server", command, program=_JAR, apt=["activemq", "default-jre-headless"])
