site_name: Ishmael
site_description: A container engine that remembers everything
site_dir: build/site
strict: true
exclude_docs: man/
use_directory_urls: false  # so that build/site/index.html works without a server
not_in_nav: internals/decisions/0*.md  # their index lists them
hooks: [scripts/reference/site_hooks.py]
extra_css: [site.css]

theme:
  name: material
  logo: images/logo.svg
  favicon: images/logo.svg
  font: false  # the site loads nothing from other hosts
  features: [content.code.copy, navigation.footer, navigation.indexes, navigation.sections, navigation.tabs, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: blue grey
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: blue grey

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - admonition
  - attr_list
  - pymdownx.highlight:
      pygments_lang_class: true  # for site.css
  - pymdownx.superfences
  - toc:
      permalink: true

nav:
  - Home: index.md
  - Getting started:
      - getting-started/install.md
      - getting-started/first-steps.md
      - getting-started/move-from-docker.md
  - Guides:
      - Keep your data:
          - guides/undo.md
          - guides/snapshots.md
          - guides/updates.md
          - guides/deploy-from-ci.md
          - guides/project-backups.md
          - guides/backup.md
      - Run a server:
          - guides/unattended.md
          - guides/networking.md
          - guides/registries.md
          - guides/logs.md
          - guides/disk.md
          - guides/other-disks.md
          - guides/devices.md
          - guides/monitor.md
          - guides/plugins.md
          - guides/upgrade-the-engine.md
      - Find out what happened:
          - guides/troubleshoot.md
          - guides/investigate.md
          - guides/console.md
          - guides/resource-usage.md
          - guides/auditing.md
          - guides/following-the-log.md
      - Build and test:
          - guides/building.md
          - guides/ci.md
          - guides/test-databases.md
      - Limit what code can do:
          - guides/untrusted-code.md
          - guides/sandboxes.md
          - guides/evaluations.md
          - guides/egress.md
          - guides/ids.md
          - guides/sockets.md
          - guides/signed-images.md
          - guides/access.md
          - guides/rootless.md
      - Use several hosts:
          - guides/swarm.md
          - guides/swarm-in-trouble.md
          - guides/kubernetes.md
          - guides/nomad.md
  - Concepts:
      - concepts/log.md
      - concepts/recovery.md
      - concepts/processes.md
      - Reliability: reliability.md
      - Performance: performance.md
  - Reference:
      - reference/ishmaeld.md
      - reference/replay.md
      - reference/config.md
      - reference/upgrades.md
      - reference/project-data.md
      - reference/undo.md
      - reference/snapshots.md
      - reference/backups.md
      - reference/log-backups.md
      - reference/log-drivers.md
      - reference/diagnosis.md
      - reference/console.md
      - reference/resource-usage.md
      - reference/auditing.md
      - reference/devices.md
      - reference/plugins.md
      - reference/untrusted-code.md
      - reference/sandboxes.md
      - reference/egress.md
      - reference/ids.md
      - reference/sockets.md
      - reference/signed-images.md
      - reference/access.md
      - reference/rootless.md
      - reference/restarts.md
      - reference/networking.md
      - reference/registries.md
      - reference/disk-space.md
      - reference/other-disks.md
      - reference/monitoring.md
      - reference/engine-upgrades.md
      - reference/builds.md
      - reference/swarm.md
      - reference/swarm-practice.md
      - reference/orchestrators.md
      - reference/api-extensions.md
      - reference/limits.md
      - reference/differences.md
      - reference/supported.md
      - reference/known-issues.md
      - reference/advisories.md
      - reference/older-versions.md
      - reference/stability.md
      - reference/events.md
      - reference/event-values.md
      - reference/actions.md
      - reference/lifecycles.md
      - reference/glossary.md
  - Internals:
      - internals/index.md
      - internals/design/architecture.md
      - internals/tutorial.md
      - Decisions: internals/decisions/index.md
      - internals/releasing.md
      - internals/publishing.md
      - Core:
          - internals/design/log.md
          - internals/design/api.md
          - internals/design/recovery.md
          - internals/design/migration.md
          - internals/design/replay.md
          - internals/design/simulation.md
      - Containers:
          - internals/design/container.md
          - internals/design/runtime.md
          - internals/design/streams.md
          - internals/design/logging.md
          - internals/design/restart.md
      - Images and networks:
          - internals/design/images.md
          - internals/design/storage.md
          - internals/design/undo.md
          - internals/design/upgrades.md
          - internals/design/disk.md
          - internals/design/build.md
          - internals/design/network.md
          - internals/design/egress.md
          - internals/design/plugins.md
      - Security:
          - internals/design/security.md
          - internals/design/sandbox.md
          - internals/design/access.md
          - internals/design/rootless.md
      - Swarm:
          - internals/design/cluster.md
          - internals/design/cluster-log.md
          - internals/design/services.md
          - internals/design/overlay.md
          - internals/design/cluster-volumes.md
