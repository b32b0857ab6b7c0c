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
  - Getting started:
      - README.md
      - Overview: overview.md
      - installation.md
      - guide.md
      - troubleshooting.md
  - How to develop:
      - Meshes and nodes:
          - meshes.md
          - transactions.md
          - queries.md
          - labels.md
          - heartbeats.md
      - Messages and tasks:
          - delivery.md
          - long-polling.md
          - tasks.md
          - leases.md
          - watching.md
          - raft.md
      - Your application:
          - application-models.md
          - recipes.md
          - tenants.md
          - asyncio.md
          - testing.md
          - listeners.md
  - How to operate:
      - Deployment:
          - deploying.md
          - operations.md
          - roles.md
          - hosted.md
          - rolling.md
          - migrating-from-go.md
          - bundled-server.md
      - Data:
          - administration.md
          - importing.md
          - backup.md
      - Scale and availability:
          - telemetry.md
          - high-availability.md
          - pgbouncer.md
          - caching.md
          - replicas.md
          - citus.md
  - Guarantees:
      - semantics.md
      - delivery-guarantees.md
      - model-guarantees.md
      - schema.md
      - performance.md
      - scaling.md
      - queue-comparison.md
  - Reference:
      - API:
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
          - asgi: reference/asgi.md
          - topology: reference/topology.md
          - testing: reference/testing.md
      - Data and configuration:
          - models.md
          - errors.md
          - settings.md
          - logging.md
          - glossary.md
  - Project:
      - CHANGELOG.md
      - SECURITY.md
      - architecture.md
      - contributing.md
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
