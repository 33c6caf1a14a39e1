# MariaDB with Galera. Clients use any of galera1, galera2 and galera3, on port 3306.
x-galera: &galera
  image: ${GALERA_IMAGE:-mariadb:11.4}
  restart: unless-stopped
  stop_grace_period: 1m
  environment: {MARIADB_DATABASE: app, MARIADB_ROOT_PASSWORD: '${DB_PASSWORD:?}'}
  entrypoint:
    - bash
    - -c
    - |
      state=/var/lib/mysql/grastate.dat
      answers() { mariadb -h "$$1" -p"$$MARIADB_ROOT_PASSWORD" --connect-timeout=5 -e 'SELECT 1' &>/dev/null; }
      # A cluster is started by the member that left it last, or by an empty galera1, unless one is running.
      if grep -qs 'safe_to_bootstrap: 1' $$state && ! grep -q 'uuid: *00000000-' $$state ||
        [[ $$HOSTNAME = galera1 && ! -e $$state ]]; then
        answers galera1 || answers galera2 || answers galera3 || set -- "$$@" --wsrep-new-cluster
      fi
      exec docker-entrypoint.sh "$$@" --wsrep-node-address="$$HOSTNAME"
    - bash
  command:
    - --wsrep-on=ON
    - --wsrep-provider=/usr/lib/galera/libgalera_smm.so
    - --wsrep-cluster-address=gcomm://galera1,galera2,galera3
    - --wsrep-sst-method=rsync
    - --binlog-format=ROW
    - --innodb-autoinc-lock-mode=2
    - --innodb-flush-log-at-trx-commit=1
  healthcheck:
    test: mariadb -h 127.0.0.1 -p"$$MARIADB_ROOT_PASSWORD" -e "SHOW STATUS LIKE 'wsrep_local_state_comment'" | grep -w Synced
    interval: 3s
    start_period: 10m
  x-flocker: {member-of: galera}

services:
  galera1: {<<: *galera, hostname: galera1, volumes: ['galera1:/var/lib/mysql']}
  galera2: {<<: *galera, hostname: galera2, volumes: ['galera2:/var/lib/mysql']}
  galera3: {<<: *galera, hostname: galera3, volumes: ['galera3:/var/lib/mysql']}

volumes: {galera1: &fast {x-flocker: {storage: dir}}, galera2: *fast, galera3: *fast}
