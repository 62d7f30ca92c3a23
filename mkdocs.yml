# `make docs` builds the site into build/site. Its search needs a web server: python -m http.server -d build/site
site_name: volgraph
site_description: Files that stay available when a disk or a server fails
site_dir: build/site
use_directory_urls: false
strict: true

# The one table of contents: `make reference` copies it to docs/index.md and the README.
nav:
  - Home: index.md
  - Start:
      - guide/why.md
      - guide/install.md
      - guide/tutorial.md
      - guide/concepts.md
      - guide/guarantees.md
      - limits.md
      - repository/examples/README.md
  - Store files:
      - guide/python.md
      - guide/command-line.md
      - guide/fsspec.md
      - guide/mount.md
      - guide/timeouts.md
      - guide/web-services.md
      - guide/watch.md
      - guide/other-systems.md
      - guide/glusterfs.md
  - Assemble:
      - guide/mirrors.md
      - guide/servers.md
      - guide/two-servers.md
      - guide/trees.md
      - guide/failover.md
      - guide/stacks.md
      - guide/unify.md
      - guide/encryption.md
  - Extend:
      - guide/writing-translators.md
      - guide/recipes.md
      - guide/block-transform.md
      - guide/storage-backends.md
  - Test:
      - guide/testing.md
      - guide/testing-apps.md
      - guide/testing-kit.md
      - guide/replicator.md
  - Operate:
      - guide/deploy.md
      - guide/health.md
      - guide/recovery.md
      - guide/disks.md
      - guide/capacity.md
      - guide/conflicts.md
      - guide/trash.md
      - guide/offsite.md
      - guide/reload.md
      - guide/troubleshooting.md
      - guide/blame-rules.md
      - repository/CHANGELOG.md
  - Reference:
      - Python API:
          - Overview: reference/api.md
          - reference/api/volumes.md
          - reference/api/status.md
          - reference/api/specs.md
          - reference/api/built-ins.md
          - reference/api/translator.md
          - reference/api/base.md
          - reference/api/types.md
          - reference/api/admin.md
          - reference/api/testing.md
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
      - Commands:
          - Overview: reference/commands.md
          - reference/commands/accept.md
          - reference/commands/adopt.md
          - reference/commands/balance.md
          - reference/commands/cat.md
          - reference/commands/check.md
          - reference/commands/completion.md
          - reference/commands/convert.md
          - reference/commands/cp.md
          - reference/commands/demo.md
          - reference/commands/df.md
          - reference/commands/drain.md
          - reference/commands/eject.md
          - reference/commands/explain.md
          - reference/commands/forget.md
          - reference/commands/heal.md
          - reference/commands/init.md
          - reference/commands/keep.md
          - reference/commands/keygen.md
          - reference/commands/lost.md
          - reference/commands/ls.md
          - reference/commands/mkdir.md
          - reference/commands/mount.md
          - reference/commands/mv.md
          - reference/commands/new.md
          - reference/commands/rehearse.md
          - reference/commands/reload.md
          - reference/commands/renew.md
          - reference/commands/resolve.md
          - reference/commands/restore.md
          - reference/commands/rm.md
          - reference/commands/scrub.md
          - reference/commands/serve.md
          - reference/commands/show.md
          - reference/commands/stat.md
          - reference/commands/status.md
          - reference/commands/top.md
          - reference/commands/trash.md
          - reference/commands/tree.md
          - reference/commands/unmount.md
          - reference/commands/versions.md
          - reference/commands/watch.md
      - reference/specs.md
      - reference/glossary.md
      - reference/stacking.md
      - reference/consistency.md
      - reference/volume.md
      - reference/fsspec.md
      - reference/deployments.md
      - reference/containers.md
      - reference/platforms.md
      - Blame rules:
          - reference/blame-rules/mirrors.md
          - reference/blame-rules/repair.md
          - reference/blame-rules/reload.md
          - reference/blame-rules/trees.md
      - Plugins:
          - reference/plugins.md
          - reference/options.md
          - reference/fops.md
          - reference/fields.md
          - reference/replica-requirements.md
      - Testing kit:
          - reference/checks.md
          - reference/simulations.md
          - reference/state-machine.md
          - reference/crash-testing.md
          - reference/contracts.md
      - reference/glusterfs.md
      - repository/SECURITY.md
      - repository/benchmarks/README.md
  - For contributors:
      - repository/CONTRIBUTING.md
      - architecture.md
      - Design:
          - design/replication.md
          - design/modes.md
          - design/healing.md
          - design/strict-writes.md
          - design/pairs.md
          - design/trees.md
          - design/durability.md
          - design/bricks.md
          - design/unify.md
          - design/follow.md
          - design/cipher.md
          - design/wire.md
          - design/glusterfs.md
          - design/mounts.md
          - design/testing-kit.md
          - design/failures.md
          - design/fast-paths.md
          - design/sharing.md
          - design/reloading.md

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
  features: [navigation.tabs, navigation.footer, content.code.copy, toc.follow]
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
