"""The rules of workflows as pure functions: building a workflow, assigning its ids, and advancing it after each task.

No process supervises a workflow. Each message carries all later steps (docs/design/canvases.md), and the worker that finishes a task
decides what to send next. The functions here make that decision, and `_core/execution/` turns it into messages.

Read `advance.py` first, which gives the next step of a chain and the callbacks for each outcome. `chords.py` does the
same for a chord whose header has finished. On the sender's side, `build.py` combines signatures, and `start.py` finds
the first calls to send.

A *start action* is what the sender has to do to start a frozen expression: a `SendCall` for each task that can run at
once, and a `BeginChord` for each chord that has to be registered in the result backend first.

The ids of a workflow
---------------------

The sender needs the results of all steps in advance, so `start.py` assigns every id before anything is sent. Whoever
knows an id can read that result, so one id must not reveal another. `_core/model/workflows/derived_ids.py` therefore
derives them from a seed, which cannot be computed from the ids (docs/design/security.md).
"""
