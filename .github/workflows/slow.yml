# The slow tier on one Node, in shards. ci.yml and soak.yml call it.
name: Slow tier

on:
  workflow_call:
    inputs:
      node: { type: string, required: true }
      mariadb: { type: string, default: '' }

permissions:
  contents: read

jobs:
  shard:
    name: Node ${{ inputs.node }}, shard ${{ matrix.shard }}
    runs-on: ubuntu-latest
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with: { node-version: '${{ inputs.node }}', cache: npm }
      - uses: ./.github/actions/servers
        with: { mariadb: '${{ inputs.mariadb }}' }
      - run: npm ci
      - run: npm run build
      - run: npm run test:slow -- --shard ${{ matrix.shard }}/${{ strategy.job-total }}
