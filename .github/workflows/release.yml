# A version is made by a commit, as libs/lock/RELEASING.md says; its tag publishes it.
name: Release

on:
  push:
    tags: ['v*']

permissions:
  contents: read

jobs:
  checks:
    uses: ./.github/workflows/ci.yml

  publish:
    needs: checks
    runs-on: ubuntu-latest
    permissions:
      contents: read
      id-token: write # npm trusts this workflow instead of a token, and says where the package comes from
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with: { node-version: 26, cache: npm }
      - run: npm ci
      - name: The tag is the version
        run: test "v$(node -p "require('./libs/lock/package.json').version")" = "$GITHUB_REF_NAME"
      - run: npm publish --access public
        working-directory: libs/lock
