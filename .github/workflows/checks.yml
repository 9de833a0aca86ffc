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

  test:
    name: Tests on ${{ matrix.runner }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Prepare the host
        # Rootless engines need user namespaces and a checkout that other users can read.
        run: |
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
          chmod o+x "$HOME"
      # The runners have an older Python, so this fetches the one that the packages bundle.
      - run: sudo make test-all
      - name: Build the package for arm64
        if: ${{ !cancelled() && endsWith(matrix.runner, '-arm') }}
        run: sudo make package
