# The site that `make docs` builds: README, docs/, and the reference, whose signatures mkdocstrings reads from the code.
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
  - Contributing: contributing.md
  - Reference:
      - Models: models.md
      - Storage: reference/storage.md
      - Repositories: reference/repositories.md
      - asyncio: reference/asyncio.md
      - Errors: reference/errors.md
      - Settings: reference/settings.md
      - Schema: reference/schema.md
      - Backup: reference/backup.md
      - Testing: reference/testing.md
validation:  # each becomes an error by --strict
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
plugins:
  - search
  - autorefs
  - mkdocstrings:
      handlers:
        python:
          options:
            docstring_style: google
            filters: ["!^_"]
            heading_level: 2
            inherited_members: true
            line_length: 100
            members_order: source
            separate_signature: true
            show_bases: true
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            show_source: false
            show_symbol_type_heading: true
            signature_crossrefs: true
markdown_extensions:
  - attr_list
  - pymdownx.highlight:
      noclasses: true
  - pymdownx.superfences
