"""Tests of the suites that a kind of store cannot pass, for `harness.System.skips`."""

EXPIRES_BY_CLEANUP = {
    "expires_after_its_lifetime": "hides an expired record before the cleanup, which test_expiry_by_cleanup.py tests"
}
NOT_ATOMIC = {"successes_that_race": "has no conditional write"}
