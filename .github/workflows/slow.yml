# The slow tier, in shards. ci.yml calls it.
name: Slow tier

on:
  workflow_call:
    inputs:
      mariadb: { type: string, default: '' }

permissions:
  contents: read

jobs:
  shard:
    name: Shard ${{ matrix.shard }}
    runs-on: ubuntu-latest
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with: { node-version: 26, cache: npm }
      - uses: ./.github/actions/servers
        with: { mariadb: '${{ inputs.mariadb }}' }
      - run: npm ci
      - run: npm test -- --selectProjects guards slow --shard ${{ matrix.shard }}/${{ strategy.job-total }}
