# The fast half of `make check`, on what is about to be committed. Set up with: .venv/bin/pre-commit install
# All hooks run from .venv, so that there is one version of each tool: the one in constraints/dev.txt.
repos:
  - repo: local
    hooks:
      - id: format
        name: ruff format
        entry: .venv/bin/ruff format --check --force-exclude
        language: system
        types_or: [python, pyi]
      - id: lint
        name: ruff check
        entry: .venv/bin/ruff check --force-exclude
        language: system
        types_or: [python, pyi]
      - id: types
        name: mypy
        entry: .venv/bin/mypy
        language: system
        types: [python]
        pass_filenames: false
      - id: architecture
        name: architecture
        entry: .venv/bin/python -m pytest -q tests/arch
        language: system
        types: [python]
        pass_filenames: false
