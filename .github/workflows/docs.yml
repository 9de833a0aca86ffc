name: Documentation

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: sudo make docs
      - uses: actions/upload-artifact@v4
        with:
          name: site
          path: build/site

  # This job has the signing key, so it installs nothing from PyPI. Each deployment replaces the whole site.
  publish:
    if: github.event_name != 'pull_request'
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    concurrency: pages
    permissions:
      contents: read
      id-token: write
      pages: write
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: site
          path: build/site
      - name: Download the packages of the last two releases
        id: packages
        shell: bash
        run: |
          tags=$(gh release list --exclude-drafts --exclude-pre-releases --limit 2 --json tagName --jq '.[].tagName')
          for tag in $tags; do
            gh release download "$tag" --pattern '*.deb' --dir build/packages
            echo "found=true" >> "$GITHUB_OUTPUT"
          done
        env:
          GH_TOKEN: ${{ github.token }}
      - name: Build the apt repository, if there is a key
        if: steps.packages.outputs.found
        run: |
          sudo scripts/install-packages.sh apt-utils gnupg
          scripts/apt-repository.sh build/packages build/site/apt
        env:
          APT_SIGNING_KEY: ${{ secrets.APT_SIGNING_KEY }}
      - uses: actions/upload-pages-artifact@v3
        with:
          path: build/site
      - uses: actions/deploy-pages@v4
        id: deployment
