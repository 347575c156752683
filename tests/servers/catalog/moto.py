from servers.catalog import Server

SERVER = Server(
    "moto",
    "emulator",
    lambda run: [run.prefix / "bin/moto_server", "-H", "127.0.0.1", "-p", run.port],
    program="bin/moto_server",
    pip=["moto[sqs,s3,dynamodb]==5.2.7", "flask", "flask-cors"],
)
