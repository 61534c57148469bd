name: scheduled

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  seeds:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
      # Each run takes seeds that no earlier run has taken.
      - run: echo "FIRST_SEED=$((1000000 + GITHUB_RUN_NUMBER * 10000))" >> "$GITHUB_ENV"
      - run: cargo xtask sim --first-seed "$FIRST_SEED" --seeds 10000
      - run: cargo xtask sim --first-seed "$FIRST_SEED" --seeds 500 --whole-node

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
      - shell: bash
        run: |
          source .ci/common.sh
          install_cargo_deny
          cargo deny --locked check advisories
