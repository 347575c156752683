"""The parts of running a task that a worker and eager mode share: workflow steps, chords, signals and coroutines."""
