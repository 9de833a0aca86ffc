name: Bug
description: Something fails, or behaves differently than with Docker.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: Please do not report vulnerabilities here. SECURITY.md describes how to report them privately.
  - type: textarea
    attributes:
      label: What did you do, and what happened?
      description: The commands or the Compose file, with their output.
    validations:
      required: true
  - type: textarea
    attributes:
      label: What did you expect?
      description: If Docker behaves differently, say which version you compared with.
    validations:
      required: true
  - type: textarea
    attributes:
      label: Your host
      description: The output of `docker version`, `docker info` and `sudo ishmaeld doctor`.
      render: text
    validations:
      required: true
  - type: textarea
    attributes:
      label: What the engine recorded
      description: >-
        The output of `sudo replay why NAME`. It includes the container's last output, so read it before you paste it.
      render: text
