name: Servers
description: Installs Redis, PostgreSQL, MariaDB, PgBouncer and Pgpool-II without their services, and micromamba for MySQL. The runner has Chrome already.
inputs:
  mariadb:
    description: A version from the repository of MariaDB's makers, such as 11.8. Without it, Ubuntu's.
    default: ''
runs:
  using: composite
  steps:
    - if: inputs.mariadb != ''
      shell: bash
      env: { VERSION: '${{ inputs.mariadb }}' }
      run: |
        curl --fail --silent --show-error --location https://r.mariadb.com/downloads/mariadb_repo_setup |
          sudo bash -s -- --mariadb-server-version="mariadb-$VERSION" --skip-maxscale --skip-tools
    - shell: bash
      run: |
        sudo apt-get update
        sudo apt-get install --yes --no-install-recommends redis-server postgresql mariadb-server pgbouncer pgpool2
        sudo systemctl disable --now redis-server postgresql mariadb pgbouncer pgpool2
    - if: inputs.mariadb != ''
      shell: bash
      env: { VERSION: '${{ inputs.mariadb }}' }
      run: /usr/sbin/mariadbd --version | grep --fixed-strings " Ver $VERSION."
    # The tests install MySQL from conda-forge, because Ubuntu's package conflicts with MariaDB.
    - uses: mamba-org/setup-micromamba@v2
      with: { init-shell: none }
