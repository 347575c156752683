from adapters import harness


def settings(place):
    return {
        "result_backend": f"dynamodb://key:secret@us-east-1/{place.name}",
        "dynamodb_endpoint_url": f"http://127.0.0.1:{place.port}",
    }


SYSTEM = harness.System("Amazon DynamoDB", "store", settings, server="moto", driver="boto3")
globals().update(harness.tests_of(SYSTEM))
