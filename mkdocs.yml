site_name: Ishmael
site_description: A container engine that remembers everything
site_dir: build/site
strict: true
exclude_docs: man/
use_directory_urls: false  # so that build/site/index.html works without a server
not_in_nav: internals/  # for contributors; internals/index.md lists these pages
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
          - guides/swarm-practice.md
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
      - reference/upgrades.md
      - reference/project-data.md
      - reference/api-extensions.md
      - reference/limits.md
      - reference/supported.md
      - reference/known-issues.md
      - reference/stability.md
      - reference/glossary.md
  - Appendix:
      - reference/config.md
      - reference/ishmaeld.md
      - reference/replay.md
      - reference/differences.md
      - reference/actions.md
      - reference/events.md
      - reference/event-values.md
      - reference/lifecycles.md
