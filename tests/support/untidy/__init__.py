"""The untidy world: what a production store holds besides the calls of one test. tests/README.md describes it."""
