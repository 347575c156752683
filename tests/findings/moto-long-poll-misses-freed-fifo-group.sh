#!/bin/sh
# moto 5.2.7: a long poll on a FIFO queue skips the message groups that were in flight when it began. If the message in
# flight is deleted meanwhile, the poll still ends empty, although the next message of the group is available.
# Seen: long poll: [], next receive: ['b']
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/python" -m pip install -q --no-compile 'moto[sqs]==5.2.7'
"$folder/bin/python" - <<'PROGRAM'
import threading

import boto3
from moto import mock_aws

with mock_aws():
    sqs = boto3.client("sqs", region_name="us-east-1")
    url = sqs.create_queue(QueueName="q.fifo", Attributes={"FifoQueue": "true"})["QueueUrl"]

    def receive(wait_s):
        return sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=1, WaitTimeSeconds=wait_s).get("Messages", [])

    for body in "ab":
        sqs.send_message(QueueUrl=url, MessageBody=body, MessageGroupId="g", MessageDeduplicationId=body)
    (first,) = receive(0)
    threading.Timer(2, sqs.delete_message, kwargs={"QueueUrl": url, "ReceiptHandle": first["ReceiptHandle"]}).start()
    polled, after = ([each["Body"] for each in receive(wait_s)] for wait_s in (6, 0))
    print(f"long poll: {polled}, next receive: {after}")
    assert (polled, after) == ([], ["b"])
PROGRAM
