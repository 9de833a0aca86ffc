name: Audit

# The packages bundle their Python and libraries, so a distribution's security updates do not reach them (SECURITY.md).
on:
  schedule:
    - cron: "43 5 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  audit:
    name: Known vulnerabilities of the locked libraries
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: pipx run pip-audit==2.10.1 --strict --disable-pip --require-hashes --requirement requirements.lock

  interpreter:
    name: Newer builds of the bundled Python and its libraries
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: sudo make setup
      - run: .venv/bin/python -m scripts.package.interpreter lock
      - run: git diff --exit-code -G '^version' python.lock
