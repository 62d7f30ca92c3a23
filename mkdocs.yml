# `make docs` builds the site into build/site. Its search needs a web server: python -m http.server -d build/site
site_name: volgraph
site_description: Storage stacks from async translators
site_dir: build/site
use_directory_urls: false
strict: true

nav:
  - Overview: index.md
  - Guide:
      - Quickstart: guide/quickstart.md
      - Concepts: guide/concepts.md
      - guide/other-systems.md
      - The library:
          - guide/stacks.md
          - guide/writing-translators.md
          - guide/block-transform.md
          - guide/replica-requirements.md
          - guide/storage-backends.md
          - guide/testing-kit.md
          - guide/replicator.md
          - guide/state-machine.md
          - guide/crash-testing.md
      - Using a volume:
          - guide/python.md
          - guide/command-line.md
          - guide/mount.md
          - guide/watch.md
          - guide/fsspec.md
      - Running a volume:
          - guide/deploy.md
          - guide/servers.md
          - guide/strict-writes.md
          - guide/unify.md
          - guide/offsite.md
          - guide/encryption.md
          - guide/glusterfs.md
          - guide/trash.md
          - guide/operations.md
          - guide/lost-spec.md
          - guide/reload.md
          - guide/troubleshooting.md
          - upgrading.md
      - What to expect:
          - guide/guarantees.md
          - guide/rehearse.md
          - limits.md
          - Security: repository/SECURITY.md
          - Benchmarks: repository/benchmarks/README.md
      - Examples: repository/examples/README.md
  - Reference:
      - Python API:
          - Overview: reference/api.md
          - reference/api/volumes.md
          - reference/api/status.md
          - reference/api/specs.md
          - reference/api/translator.md
          - reference/api/base.md
          - reference/api/types.md
          - reference/api/admin.md
          - reference/api/testing.md
          - reference/api/retired.md
      - Interfaces:
          - reference/commands.md
          - reference/specs.md
          - reference/options.md
          - reference/fops.md
          - reference/fields.md
          - reference/contracts.md
          - reference/glusterfs-differences.md
      - Translators:
          - Overview: reference/translators/README.md
          - reference/translators/cluster-afr.md
          - reference/translators/cluster-distribute.md
          - reference/translators/cluster-unify.md
          - reference/translators/debug-delay-gen.md
          - reference/translators/debug-error-gen.md
          - reference/translators/debug-io-stats.md
          - reference/translators/debug-trace.md
          - reference/translators/features-cipher.md
          - reference/translators/features-follow.md
          - reference/translators/features-index.md
          - reference/translators/features-locks.md
          - reference/translators/features-read-only.md
          - reference/translators/features-shard.md
          - reference/translators/features-snapview-client.md
          - reference/translators/features-trash.md
          - reference/translators/features-utime.md
          - reference/translators/performance-pass-through.md
          - reference/translators/performance-read-ahead.md
          - reference/translators/performance-write-behind.md
          - reference/translators/protocol-client.md
          - reference/translators/protocol-server.md
          - reference/translators/protocol-spec-watch.md
          - reference/translators/storage-memory.md
          - reference/translators/storage-posix.md
  - Design:
      - architecture.md
      - design/replication.md
      - design/healing.md
      - design/strict-writes.md
      - design/durability.md
      - design/bricks.md
      - design/unify.md
      - design/follow.md
      - design/cipher.md
      - design/wire.md
      - design/failures.md
      - design/fast-paths.md
      - design/sharing.md
      - design/reloading.md
  - Contributing: repository/CONTRIBUTING.md

exclude_docs: /tools/
not_in_nav: /repository/

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false # no requests to a font service
  icon:
    logo: material/file-tree
  features: [navigation.tabs, navigation.sections, navigation.footer, content.code.copy, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
extra_css: [assets/site.css]

markdown_extensions:
  - tables
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}} # the same anchors as on GitHub
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid # hooks.py adds the renderer to the site
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

hooks: [docs/tools/hooks.py]

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            extensions: [docs/tools/griffe_extensions.py]
            annotations_path: source
            docstring_style: null # plain Markdown
            filters: ["!^_"]
            heading_level: 3
            members_order: source
            group_by_category: false
            merge_init_into_class: true
            separate_signature: true
            line_length: 100
            show_bases: false
            show_if_no_docstring: true
            show_labels: true
            show_overloads: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true
