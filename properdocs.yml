# The site that `make docs` builds: README and docs/.
site_name: mesh_storage
docs_dir: docs
site_dir: build/site
use_directory_urls: false  # pages are to open from a disk, too
theme:
  name: mkdocs
  highlightjs: false  # it would come from a server of others
hooks: [tools/site_hooks.py]
nav:
  - Overview: index.md
  - Use:
      - Guide: guide.md
      - Own models: own-models.md
      - Semantics: semantics.md
      - Coordination: coordination.md
      - Delivery: delivery.md
      - Raft: raft.md
      - Caching: caching.md
      - Replicas: replicas.md
      - Errors: errors.md
      - Testing: testing.md
      - Other tools: ecosystem.md
      - Performance: performance.md
  - Operate:
      - Operations: operations.md
      - Rolling releases: rolling.md
      - Settings: settings.md
      - Backup: backup.md
      - Schema: schema.md
      - Scaling: scaling.md
      - Logging: logging.md
      - Telemetry: telemetry.md
      - Bundled server: bundled-server.md
  - Changes: CHANGELOG.md
  - Architecture: architecture.md
  - Contributing: contributing.md
  - Reference:
      - Overview: reference/README.md
      - storage: reference/storage.md
      - unit_of_work: reference/unit_of_work.md
      - meshes: reference/meshes.md
      - nodes: reference/nodes.md
      - routes: reference/routes.md
      - node_states: reference/node_states.md
      - messages: reference/messages.md
      - state: reference/state.md
      - runtime_config: reference/runtime_config.md
      - routing_table: reference/routing_table.md
      - consensus_log: reference/consensus_log.md
      - changes: reference/changes.md
      - repository: reference/repository.md
      - cache: reference/cache.md
      - types: reference/types.md
      - schema: reference/schema.md
      - backup: reference/backup.md
      - testing: reference/testing.md
      - Models: models.md
validation:  # each becomes an error by --strict
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
plugins:
  - search
markdown_extensions:
  - pymdownx.highlight:
      noclasses: true
  - pymdownx.superfences
