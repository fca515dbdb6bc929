# All checks are in .ci/run. This workflow only provides the machine that CONTRIBUTING.md describes under "CI machines".
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      tier:
        description: The argument of .ci/run.
        type: string
        required: true
      planted-part:
        description: The part of the planted bugs to run, such as 3/8.
        type: string

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      # The script runs as root and installs Debian's packages. Ubuntu has Chromium only as a snap.
      # The image provides Python, because actions/setup-python has no builds for Debian.
      image: python:3.15-bookworm
      # Tests mount file systems, create network namespaces, and wait for orphaned processes to disappear.
      options: --privileged --init
      volumes:
        - /dev:/dev # makes new loop devices visible
        - /tmp # keeps the nodes' data off the container's overlay file system
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the upgrade tests build the previous release from the history
          persist-credentials: false
      - uses: actions/setup-go@v7
        with:
          go-version: "1.27"
          cache: false
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: actions/setup-java@v6
        if: inputs.tier == 'full'
        with:
          distribution: temurin
          java-version: 25
      - name: Install Maven
        if: inputs.tier == 'full'
        run: |
          curl -fsS https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/3.10.3/apache-maven-3.10.3-bin.tar.gz | tar -xzC /opt
          echo /opt/apache-maven-3.10.3/bin >>"$GITHUB_PATH"
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - name: Let root use the checkout, which belongs to the runner's user
        run: git config --system --add safe.directory '*'
      - run: .ci/run ${{ inputs.tier }}
        env:
          PLANTED_PART: ${{ inputs.planted-part }}
