# Faults by the hour, with another seed every night, and the tests themselves on trial.
name: Soak

on:
  schedule:
    - cron: '17 2 * * *'
  workflow_dispatch:
    inputs:
      minutes: { description: How long, default: '60' }
      seed: { description: The seed of a night that failed, default: '' }

permissions:
  contents: read

jobs:
  faults:
    runs-on: ubuntu-latest
    timeout-minutes: 340
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with: { node-version: 26, cache: npm }
      - uses: ./.github/actions/servers
      - run: npm ci
      - run: npm run tools
      - run: npm run test:soak -- --minutes "$MINUTES" --seed "$SEED"
        env:
          MINUTES: ${{ inputs.minutes || '60' }}
          SEED: ${{ inputs.seed || github.run_number }}

  mutants:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with: { node-version: 26, cache: npm }
      - uses: ./.github/actions/servers
      - run: npm ci
      - run: npm run test:mutants

  peers:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        peers: [newest, older]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with: { node-version: 26, cache: npm }
      - uses: ./.github/actions/servers
      - run: npm ci
      - run: npm run test:peers -- ${{ matrix.peers }}
