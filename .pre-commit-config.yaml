# The hooks use the environment of `make install`, so they run the same tool versions as CI.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types_or: [python, pyi]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi, markdown]
      - id: sync-api
        name: the sync API is up to date
        entry: .venv/bin/python tools/derive.py --check
        language: system
        files: ^(mesh_storage/(aio|sync)/|tools/derive\.py|pyproject\.toml)
        pass_filenames: false
      - id: reference
        name: the reference is up to date
        entry: .venv/bin/python tools/reference.py --check
        language: system
        files: ^(mesh_storage|docs|examples|tools)/
        pass_filenames: false
