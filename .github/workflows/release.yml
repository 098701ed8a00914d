# Builds and signs the release for a tag, as a draft that the maintainer publishes.
# docs/contributing/releasing.md lists the required secrets. This workflow has not run on GitHub yet; only actionlint has checked it.
name: release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

concurrency: release

jobs:
  check:
    uses: ./.github/workflows/check.yml

  release:
    needs: check
    runs-on: ubuntu-24.04 # includes gh, gpg, helm, jq and zip
    timeout-minutes: 90
    environment: release
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          check-latest: true
          cache: false
      - run: sudo tools/prerequisites.sh release
      - name: Check that the tag names this release
        run: |
          make build
          version=$(bin/iapmesh version | awk '{print $2; exit}')
          [ "$version" = "$GITHUB_REF_NAME" ] || { echo "the tag is $GITHUB_REF_NAME, but the program is $version"; exit 1; }
      - name: Fetch the repository of the latest release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          latest=$(gh release list --json tagName,isLatest --jq '.[] | select(.isLatest) | .tagName')
          if [ -n "$latest" ]; then
            gh release download "$latest" --pattern repository.tar --dir "$RUNNER_TEMP"
            tar -C "$RUNNER_TEMP" -xf "$RUNNER_TEMP/repository.tar"
            echo "PUBLISHED=$RUNNER_TEMP/repository" >>"$GITHUB_ENV"
          fi
      - name: make release
        env:
          KEY: ${{ secrets.SIGNING_KEY }}
          PASSPHRASE: ${{ secrets.SIGNING_PASSPHRASE }}
        run: |
          secrets=$(mktemp -d)
          trap 'rm -rf "$secrets"' EXIT
          printenv KEY >"$secrets/key"
          printenv PASSPHRASE >"$secrets/passphrase"
          unset KEY PASSPHRASE
          make release SIGNING_KEY="$secrets/key" SIGNING_PASSPHRASE_FILE="$secrets/passphrase"
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          tar -C dist -cf dist/repository.tar repository
          tar -C dist -cf dist/registry.tar registry
          find dist -maxdepth 1 -type f -exec gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "iapmesh $GITHUB_REF_NAME" \
            --notes "Before you upgrade, read $GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/docs/upgrading.md" {} +
