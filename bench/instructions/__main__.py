"""Count the instructions of a task in the working tree and in an earlier commit, and fail if they have grown."""

from __future__ import annotations

import argparse
import compileall
import signal
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack, nullcontext
from pathlib import Path

from bench import ROOT
from bench.instructions.counter import InstructionCounter
from bench.instructions.rows import BUNDLE_ROWS, REDIS_ROWS, ROWS_BY_WORKER, Cost, measure
from bench.instructions.system import CountedSystem
from bench.ordinary.measure import extract
from bench.rabbit_server import RabbitServer, rabbit_program, rabbit_server
from bench.redis_server import BenchError

GROWTH_MAX = 0.03
GROWTH_MAX_BY_LINE = {"redis fair": 0.10, "redis limited": 0.10}
BROKERS = ("redis", "rabbitmq")
ROWS = tuple(row for rows in ROWS_BY_WORKER.values() for row in rows)
_LINE = "{:16} {:>9} {:>9} {:>6} {:>15} {:>17}"


def parse() -> argparse.Namespace:
    """Return the command line's options, with `only` as a list."""
    choices = ", ".join(BROKERS + ROWS)
    parser = argparse.ArgumentParser(prog="python -m bench.instructions", description=__doc__)
    parser.add_argument("--baseline", required=True, help="the commit to compare with")
    parser.add_argument("--only", default="", help=f"brokers and rows, separated by commas: {choices}")
    options = parser.parse_args()
    if not options.baseline:
        parser.error("name a commit to compare with, as in: make bench-instructions BASELINE=main")
    options.only = options.only.replace(",", " ").split()
    for name in options.only:
        if name not in BROKERS + ROWS:
            parser.error(f"--only: {name!r} is not a broker or a row; choose from {choices}")
    return options


def select_brokers(only: Sequence[str]) -> Sequence[str]:
    """Return the brokers that were asked for, or else those that are installed."""
    if brokers := [broker for broker in BROKERS if broker in only]:
        return brokers
    if rabbit_program() is None:
        print("RabbitMQ is left out, because rabbitmq-server is not installed.")
        return ["redis"]
    return BROKERS


def measure_tree(
    source: Path, rows: Sequence[str], counter: InstructionCounter, rabbit: RabbitServer | None
) -> dict[str, Cost]:
    """Return the cost of each row for one source tree on one broker."""
    compileall.compile_dir(source / "src", quiet=1)  # this is slow under the counter
    costs = {}
    for worker_options, worker_rows in ROWS_BY_WORKER.items():
        selected_rows = [row for row in worker_rows if row in rows]
        if not selected_rows:
            continue
        with tempfile.TemporaryDirectory(prefix="celeriac-bench-") as name, ExitStack() as stack:
            system = CountedSystem(
                stack, folder=Path(name), counter=counter, source=source, rabbit=rabbit, worker_options=worker_options
            )
            for row in selected_rows:
                costs[row] = measure(system, row)
    return costs


def compare(commit: str, only: Sequence[str], folder: Path) -> dict[str, float]:
    """Print the table, and return the ratio of each of its lines."""
    counter = InstructionCounter(folder)
    baseline = extract(commit, folder)
    brokers = select_brokers(only)
    selected_rows = [row for row in ROWS if row in only] or [row for row in ROWS if row not in BUNDLE_ROWS]
    print(f"Thousands of instructions for each task, in {commit} and now.")
    print(_LINE.format("", "baseline", "now", "ratio", "system calls", "Redis server"), flush=True)
    ratios = {}
    for broker in brokers:
        rows = [row for row in selected_rows if broker == "redis" or row not in REDIS_ROWS]
        with rabbit_server(folder) if broker == "rabbitmq" else nullcontext() as rabbit:
            old_costs = measure_tree(baseline, rows, counter, rabbit)
            new_costs = measure_tree(ROOT, rows, counter, rabbit)
        for row in rows:
            name = f"{broker} {row}"
            ratios[name] = new_costs[row].instructions / old_costs[row].instructions
            print(format_line(name, old_costs[row], new_costs[row], ratios[name]), flush=True)
    return ratios


def format_line(name: str, old: Cost, new: Cost, ratio: float) -> str:
    system_calls = f"{old.system_calls:.1f} to {new.system_calls:.1f}"
    redis = ""
    if old.redis_instructions:
        redis = f"{_thousands(old.redis_instructions)} to {_thousands(new.redis_instructions)}"
    instructions = (_thousands(old.instructions), _thousands(new.instructions))
    return _LINE.format(name, *instructions, f"{ratio:.3f}", system_calls, redis)


def _thousands(count: float) -> str:
    return f"{count / 1000:.1f}"


def main() -> None:
    """Run the benchmark."""
    options = parse()
    for number in (signal.SIGTERM, signal.SIGHUP):  # leave no stopped processes behind
        signal.signal(number, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="celeriac-bench-") as folder:
        try:
            ratios = compare(options.baseline, options.only, Path(folder))
        except BenchError as error:
            sys.exit(f"error: {error}")
    grown_rows = [name for name, ratio in ratios.items() if ratio > 1 + GROWTH_MAX_BY_LINE.get(name, GROWTH_MAX)]
    if grown_rows:
        sys.exit(f"Grown by more than allowed: {', '.join(grown_rows)}.")
    print("No row has grown by more than allowed.")


if __name__ == "__main__":
    main()
