name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  # These only report, because they include hosts that are merely expected to work.
  checks:
    uses: ./.github/workflows/checks.yml

  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Prepare the host
        # Rootless engines need user namespaces and a checkout that other users can read.
        run: |
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
          chmod o+x "$HOME"
      - run: sudo make test

  release:
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      artifact-metadata: write
      attestations: write
      contents: write
      id-token: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: sudo make setup
      - name: Check the tag and write the release notes
        run: .venv/bin/python -m scripts.release_notes "$GITHUB_REF_NAME" > notes.md
      - name: Build the wheel, a package for each architecture, and the lists of their contents
        run: |
          for architecture in amd64 arm64; do
            sudo make package FOR_ARCHITECTURE="$architecture"
          done
      - name: Attest where the files were built
        uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with:
          subject-path: dist/*
      - name: Attest the contents of the package for amd64
        uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with:
          subject-path: dist/*_amd64.deb
          sbom-path: dist/sbom-amd64.cdx.json
      - name: Attest the contents of the package for arm64
        uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with:
          subject-path: dist/*_arm64.deb
          sbom-path: dist/sbom-arm64.cdx.json
      - name: Publish
        run: |
          (cd dist && sha256sum -- *) > SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file notes.md dist/* SHA256SUMS
        env:
          GH_TOKEN: ${{ github.token }}

  site:
    needs: release
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    permissions:
      actions: write
    steps:
      # By default, Pages accepts deployments only from the main branch.
      - name: Deploy the site again, with the new packages in its apt repository
        run: gh workflow run docs.yml --repo "$GITHUB_REPOSITORY" --ref main
        env:
          GH_TOKEN: ${{ github.token }}

  image:
    needs: release
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - name: Build ishmael:dind from the published package
        run: |
          gh release download "$GITHUB_REF_NAME" --pattern '*_amd64.deb' --dir dist
          scripts/fetch-clients.sh
          docker build -t ishmael:dind --build-context dist=dist --build-context clients=build/clients/bin \
            --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" deploy/dind
      - name: Check that its engine starts
        run: |
          docker run -d --name dind --privileged ishmael:dind dockerd
          timeout 60 sh -c 'until docker exec dind docker version; do sleep 1; done'
      - name: Publish
        shell: bash
        run: |
          echo "$GH_TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          for tag in "${GITHUB_REF_NAME#v}-dind" dind; do
            docker tag ishmael:dind "ghcr.io/${GITHUB_REPOSITORY,,}:$tag"
            docker push "ghcr.io/${GITHUB_REPOSITORY,,}:$tag"
          done
