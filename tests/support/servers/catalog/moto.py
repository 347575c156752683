from support.servers.catalog import Server

# moto checks the condition of a write and stores the item without a lock, so two racing writes can both succeed.
# Its log names the operations, so that bench/other_systems.py can count them.
_MAIN = """
import threading
from moto.dynamodb.models import DynamoDBBackend
from moto.server import main
from werkzeug.serving import WSGIRequestHandler

lock, put_item = threading.Lock(), DynamoDBBackend.put_item

def put_item_atomically(*args, **kwargs):
    with lock:
        return put_item(*args, **kwargs)

def log_operation(handler, *args):
    print("operation", handler.headers.get("X-Amz-Target", "").rpartition(".")[2], flush=True)

DynamoDBBackend.put_item = put_item_atomically
WSGIRequestHandler.log_request = log_operation
main()
"""

SERVER = Server(
    "moto",
    "emulator",
    lambda run: [run.prefix / "bin/python", "-c", _MAIN, "-H", "127.0.0.1", "-p", run.port],
    program="bin/moto_server",
    pip=["moto[sqs,s3,dynamodb]==5.2.7", "flask", "flask-cors"],
)
