# MariaDB with a read replica. If the primary's node is lost: flocker service replace primary --from-replica
# Each server runs its SETUP at every start, so a replica that was promoted follows the primary again.
x-mariadb: &mariadb
  image: ${MARIADB_IMAGE:-mariadb:11.8}
  restart: unless-stopped
  user: '999'
  entrypoint:
    - sh
    - -ec
    - |
      cd /var/lib/mysql
      if ! [ -d db ]; then
        rm -rf new
        mariadb-install-db --no-defaults --datadir="$$PWD/new" --force --skip-name-resolve --skip-test-db --innodb-log-file-size=8M
        mv new db
      fi
      cat >/run/mysqld/setup.sql <<END
      SET sql_log_bin = 0;
      GRANT ALL ON *.* TO root@'%' IDENTIFIED BY '$$MYSQL_PWD', root@localhost IDENTIFIED BY '$$MYSQL_PWD' WITH GRANT OPTION;
      $$SETUP
      END
      exec mariadbd --no-defaults --datadir="$$PWD/db" --skip-name-resolve --init-file=/run/mysqld/setup.sql \
        --log-basename=db --log-bin --log-slave-updates --sync-binlog=1 --innodb-log-file-size=${LOG_SIZE:-96M} "$$@"
    - mariadbd
  healthcheck: {test: mariadb -u root -e 'DO 1', interval: 3s, start_period: 10m}

services:
  primary:
    <<: *mariadb
    command: [--server-id=1]
    environment: {MYSQL_PWD: '${DB_PASSWORD:?}'}
    volumes: ['primary:/var/lib/mysql']
    x-flocker: {member-of: mariadb, fixed-primary: true}
  replica:
    <<: *mariadb
    command: [--server-id=2, --read-only, --skip-slave-start]
    environment:
      MYSQL_PWD: ${DB_PASSWORD}
      SETUP: |
        CHANGE MASTER TO master_host = 'primary', master_user = 'root', master_password = '${DB_PASSWORD}',
          master_use_gtid = current_pos, master_connect_retry = 3;
        START SLAVE;
    volumes: ['replica:/var/lib/mysql']
    x-flocker: {member-of: mariadb}

volumes: {primary: {}, replica: {}}
