"""The instructions that a task costs, beside an earlier commit. See bench/README.md."""
