from support.servers.catalog import Server

SERVER = Server(
    "MinIO",
    "real server",
    lambda run: [
        *("env", "MINIO_BROWSER=off", "MINIO_UPDATE=off", run.prefix / "bin/minio", "server"),
        *("--address", f"127.0.0.1:{run.port}", run.folder / "data"),
    ],
    program="bin/minio",
    conda=["minio-server=2025.01.20.14.49.07"],
)
