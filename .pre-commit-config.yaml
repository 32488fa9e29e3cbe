# The quick part of `make lint`. The tools come from .venv, so requirements.lock pins their versions.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types_or: [python, pyi]
        require_serial: true
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi]
        require_serial: true
      - id: buf-lint
        name: buf lint
        entry: .venv/bin/buf lint protos
        language: system
        types: [proto]
        pass_filenames: false
      - id: buf-format
        name: buf format
        entry: .venv/bin/buf format --write protos
        language: system
        types: [proto]
        pass_filenames: false
      - id: conflict-markers
        name: no conflict markers
        entry: "^(<{7}|>{7}) "
        language: pygrep
        types: [text]
