# Configuration of the documentation site that `make docs` builds from README.md and docs/.
site_name: mesh_storage
docs_dir: docs
site_dir: build/site
use_directory_urls: false  # The pages must also open from the local disk.
theme:
  name: material
  font: false  # The site must not load anything from third-party servers.
  icon:
    logo: material/graph-outline
  features:
    - content.code.copy
    - navigation.footer
    - navigation.tabs
    - navigation.sections
    - search.highlight
    - search.suggest
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Switch to light mode}
hooks: [tools/site_hooks.py]
nav:
  - Overview: index.md
  - Use:
      - Guide: guide.md
      - Node labels: labels.md
      - Application models: application-models.md
      - Recipes: recipes.md
      - Row-level security and tenants: tenants.md
      - Engine and pool listeners: listeners.md
      - Semantics: semantics.md
      - Versions and leases: leases.md
      - Watching for changes: watching.md
      - Message delivery: delivery.md
      - Queue comparison: queue-comparison.md
      - Periodic tasks: tasks.md
      - Raft: raft.md
      - Caching: caching.md
      - Replicas: replicas.md
      - Errors: errors.md
      - Testing: testing.md
      - Third-party tools: ecosystem.md
      - Performance: performance.md
      - Glossary: glossary.md
  - Operate:
      - Operations: operations.md
      - Administering a mesh: administration.md
      - Importing and exporting: importing.md
      - Settings: settings.md
      - Schema and migrations: schema.md
      - Table design: tables.md
      - Upgrading and rolling back: rolling.md
      - Roles and grants: roles.md
      - Backup and restore: backup.md
      - High availability: high-availability.md
      - PgBouncer: pgbouncer.md
      - Scaling: scaling.md
      - Citus: citus.md
      - Shards per call: citus-shards.md
      - Logging: logging.md
      - Telemetry: telemetry.md
      - Bundled server: bundled-server.md
      - Migrating from the Go service: migrating-from-go.md
  - Changelog: CHANGELOG.md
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
      - topology: reference/topology.md
      - testing: reference/testing.md
      - Models: models.md
validation:  # --strict turns each warning into an error.
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
plugins:
  - search
markdown_extensions:
  - pymdownx.highlight:
      extend_pygments_lang:
        - {name: console, lang: bash}  # The manual's commands have no prompt, so that they can be copied.
  - pymdownx.quotes:
      callouts: true
  - pymdownx.superfences
  - toc:
      permalink: true
