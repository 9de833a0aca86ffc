name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  checks:
    uses: ./.github/workflows/checks.yml

  release:
    needs: checks
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: sudo make setup
      - name: Check the tag and write the release notes
        run: .venv/bin/python -m scripts.release_notes "$GITHUB_REF_NAME" > notes.md
      - name: Build the wheel, and packages for Debian 12, Ubuntu 24.04 and Debian 13
        run: for python in 3.11 3.12 3.13; do sudo make package FOR_PYTHON="$python"; done
      - name: Publish
        run: |
          (cd dist && sha256sum -- *) > SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file notes.md dist/* SHA256SUMS
        env:
          GH_TOKEN: ${{ github.token }}
