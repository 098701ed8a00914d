# The suites that are too slow for every change. This workflow has not run on GitHub yet: only actionlint has checked it.
# The tests that run pods skip themselves here, because GitHub's runners lack cgroup v1.
name: qualify

on:
  schedule:
    - cron: "17 3 * * 1" # Mondays
  workflow_dispatch:

permissions:
  contents: read

jobs:
  qualify:
    strategy:
      fail-fast: false
      matrix:
        suite: [e2e-docs, robustness, chaos, e2e-apps, e2e-release]
    runs-on: ubuntu-24.04
    container:
      image: golang:1.27-bookworm
      options: --privileged --init # the tests create namespaces, mounts and containers
    env:
      SUITES: ${{ matrix.suite }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests build the commits of RELEASES
          persist-credentials: false
      - name: Prepare the container
        run: |
          git config --global --add safe.directory '*' # e2e-release also clones the checkout
          apt-get update -qq && apt-get install -qq -y bzip2
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: tools/prerequisites.sh "$SUITES"
      - run: make qualify
        timeout-minutes: 180 # on the step, so that the logs are still uploaded
      - name: Pack the logs
        if: failure()
        # Test names can contain characters that artifacts do not allow in file names.
        run: tar --ignore-failed-read -czf logs.tar.gz .build/qualify .build/chaos .build/robustness
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs-${{ matrix.suite }}
          path: logs.tar.gz
          retention-days: 30
