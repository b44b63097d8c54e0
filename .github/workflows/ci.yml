name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.ref != 'refs/heads/main' }}

jobs:
  # What needs no server, once.
  static:
    name: Format, lint, types, public face
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with: { node-version: 26, cache: npm }
      - run: npm ci
      - run: npm run manifest:check
      - run: npm run format -- --check
      - run: npm run lint
      - run: npm run typecheck
      - run: npm run api:check
      - run: npm run docs

  # The tests start their servers themselves. GitHub sets CI=true, so a missing one is a failure.
  test:
    name: Quick tier
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with: { node-version: 26, cache: npm }
      - uses: ./.github/actions/servers
      - run: npm ci
      - run: npm test

  slow:
    uses: ./.github/workflows/slow.yml

  # Unlike Ubuntu's MariaDB, it has innodb_snapshot_isolation on.
  mariadb:
    name: Slow tier on MariaDB 11.8
    uses: ./.github/workflows/slow.yml
    with: { mariadb: '11.8' }

  # The contract of the strategies on the servers that people run. These files need only the server of the variable.
  redis:
    name: Contract on ${{ matrix.image }}
    runs-on: ubuntu-latest
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        image: ['redis:6.2', 'redis:7.0', 'redis:7.4', 'redis:8', 'valkey/valkey:8', 'valkey/valkey:9']
    services:
      redis:
        image: ${{ matrix.image }}
        ports: ['6379:6379']
        options: --health-cmd "redis-cli ping || valkey-cli ping" --health-interval 2s --health-retries 15
    env:
      REDIS_URL: redis://127.0.0.1:6379
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with: { node-version: 26, cache: npm }
      - run: npm run tools
      - run: npx jest test/contract/redis.contract.spec.ts test/contract/redis-ioredis5.contract.slow.spec.ts

  postgres:
    name: Contract on PostgreSQL ${{ matrix.version }}
    runs-on: ubuntu-latest
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        version: ['14', '15', '16', '17', '18']
    services:
      postgres:
        image: postgres:${{ matrix.version }}-alpine
        env: { POSTGRES_USER: shop, POSTGRES_PASSWORD: shop, POSTGRES_DB: shop }
        ports: ['5432:5432']
        options: --health-cmd "pg_isready --host 127.0.0.1 --username shop" --health-interval 2s --health-retries 30
    env:
      POSTGRES_URL: postgres://shop:shop@127.0.0.1:5432/shop
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with: { node-version: 26, cache: npm }
      - run: npm run tools
      - run: npx jest test/contract/typeorm-postgres.contract.spec.ts test/sql/tenant-catalog.spec.ts

  mysql:
    name: Contract on MySQL ${{ matrix.version }}
    runs-on: ubuntu-latest
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        version: ['8.0', '8.4', '9']
    services:
      mysql:
        image: mysql:${{ matrix.version }}
        env: { MYSQL_ROOT_PASSWORD: shop, MYSQL_DATABASE: shop }
        ports: ['3307:3306']
        options: --health-cmd "mysqladmin ping --host 127.0.0.1" --health-interval 2s --health-retries 60
    env:
      MYSQL_URL: mysql://root:shop@127.0.0.1:3307/shop
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with: { node-version: 26, cache: npm }
      - run: npm run tools
      - run: npx jest test/contract/typeorm-mysql.contract.guard.spec.ts

  # The library as it would be published, installed in projects of users.
  package:
    name: The packed library, check:${{ matrix.check }}
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        check: [package, releases]
    steps:
      - uses: actions/checkout@v4
        with: { fetch-depth: 0 } # check:releases packs the last release
      - uses: actions/setup-node@v4
        with: { node-version: 26, cache: npm }
      - uses: ./.github/actions/servers
      - run: npm ci
      - run: npm run check:${{ matrix.check }}

  demo:
    name: The two scenes
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with: { node-version: 26, cache: npm }
      - uses: ./.github/actions/servers
      - run: npm ci
      - run: npm run demo

  # As a laptop with only Node has it: no servers, and a listen queue of 128.
  demo-macos:
    name: The two scenes on macOS
    runs-on: macos-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with: { node-version: 26, cache: npm }
      - run: npm ci
      - run: npm run demo
