name: Feature request
description: Something that you cannot do with Ishmael yet.
labels: [enhancement]
body:
  - type: textarea
    attributes:
      label: What do you want to achieve?
      description: Describe the problem rather than a solution.
    validations:
      required: true
  - type: textarea
    attributes:
      label: How do you do it today?
      description: A workaround, or the way in which Docker, Podman or another tool does it.
