name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade test builds the last release from its commit.
          fetch-depth: 0
      - name: Install the tools
        run: |
          rustup toolchain install 1.100 --profile minimal --component rustfmt,clippy
          rustup default 1.100
          cargo install --locked cargo-deny mdbook
      # As root, because some tests mount loop devices, and fail instead of skipping when CI is set.
      - name: Run all checks
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run
