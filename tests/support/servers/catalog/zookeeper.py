from support.servers.catalog import Server

_JAR = "/usr/share/java/zookeeper.jar"


def command(run):
    settings = [f"dataDir={run.folder}", f"clientPort={run.port}", "clientPortAddress=127.0.0.1"]
    (run.folder / "zoo.cfg").write_text("\n".join([*settings, "admin.enableServer=false", "maxClientCnxns=0"]))
    main = "org.apache.zookeeper.server.ZooKeeperServerMain"
    return ["java", "-Xmx256m", "-XX:TieredStopAtLevel=1", "-cp", _JAR, main, run.folder / "zoo.cfg"]


SERVER = Server("ZooKeeper 3.8", "real server", command, program=_JAR, apt=["zookeeper"])
