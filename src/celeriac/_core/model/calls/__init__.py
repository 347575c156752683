"""A call of a task: its options, its arguments, and what a task declares about both.

`call.py` has a call before it is encoded and after it is decoded. `options.py` is the table of all options,
`call_options.py` has them as types, and `policy.py` has the values that they resolve to for one task.

The other modules are about arguments and return values. `introspection.py` and `forwarding.py` read the signature of a
function and of its decorators, `hidden.py` masks secret arguments, `dumped.py` marks values that are ready for a
serializer, and `result_handle.py` marks a return value that stands for the result of another task.

Terms
-----

- A *policy* is an immutable value with the options of a task, a pool or the engine, after they have been merged and
  validated.
- A *wrapper* is the function that a decorator returns, or the `__call__` of a task's class. It runs before the task's
  function, and may change the arguments.
"""
