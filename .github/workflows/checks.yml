name: Checks

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  lint:
    name: Lint, types and quick tests
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: sudo make setup
      - run: sudo chown -R "$USER" .
      - run: make check quick

  pythons:
    name: List the versions of Python
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      versions: ${{ steps.list.outputs.versions }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - id: list
        run: echo "versions=$(python3 -m scripts.pythons)" >> "$GITHUB_OUTPUT"

  test:
    needs: pythons
    name: Tests on Python ${{ matrix.python }}, ${{ matrix.runner }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        python: ${{ fromJSON(needs.pythons.outputs.versions) }}
        runner: [ubuntu-24.04]
        include:
          - python: "3.12"
            runner: ubuntu-24.04-arm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        id: python
        with:
          python-version: ${{ matrix.python }}
      - name: Prepare the host
        # Rootless engines need user namespaces and a checkout that other users can read.
        run: |
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
          chmod o+x "$HOME"
      - run: sudo make test-all PYTHON="$INTERPRETER"
        env:
          INTERPRETER: ${{ steps.python.outputs.python-path }}
      - name: Build the package for arm64
        if: ${{ !cancelled() && endsWith(matrix.runner, '-arm') }}
        run: sudo make package
