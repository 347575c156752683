"""The suites on a second emulator of SQS. The tests in test_sqs.py that take `system` run on it too."""

from adapters import harness, test_sqs

globals().update(harness.tests_of(test_sqs.ON_ELASTICMQ))
