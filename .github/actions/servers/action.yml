name: Servers
description: Installs Redis, PostgreSQL, MariaDB, PgBouncer and Pgpool-II without their services, and micromamba for MySQL. The runner has Chrome already.
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        sudo apt-get update
        sudo apt-get install --yes --no-install-recommends redis-server postgresql mariadb-server pgbouncer pgpool2
        sudo systemctl disable --now redis-server postgresql mariadb pgbouncer pgpool2
    # The tests install MySQL from conda-forge, because Ubuntu's package conflicts with MariaDB.
    - uses: mamba-org/setup-micromamba@v2
      with: { init-shell: none }
