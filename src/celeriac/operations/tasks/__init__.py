"""Single tasks, wherever they are, and the list of the tasks in every state.

`details.py` finds all that is known about one id. It reads the stored state through `results.py` and `result_text.py`,
and asks the worker of a running task through `running.py`. `revoking_by_id.py` revokes, and `revoked_states.py`
decides when a revoked call gets its state. `event_checks.py` compares an event with a durable task's wait, and
`durable.py` retries a failed durable task from a step.

The tasks of one tenant are spread over the queues, the workers, the journals, the failures and the history.
`listing.py` reads each of these with the same filter, and `revoking.py` revokes what it finds (docs/design/operating.md).
"""
