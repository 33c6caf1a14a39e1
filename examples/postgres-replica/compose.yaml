# PostgreSQL with a standby. If the primary's node is lost: flocker service replace primary --from-replica
x-postgres: &postgres
  image: ${POSTGRES_IMAGE:-postgres:17}
  restart: unless-stopped
  user: '999'
  entrypoint: [sh, -ec]
  environment: {PGDATA: /var/lib/postgresql/data/db, PGPASSWORD: '${DB_PASSWORD:?}'}
  healthcheck: {test: pg_isready -h 127.0.0.1, interval: 3s, start_period: 10m}

services:
  primary:
    <<: *postgres
    command:
      - |
        if ! [ -d "$$PGDATA" ]; then
          rm -rf "$$PGDATA.new"
          echo "$$PGPASSWORD" | initdb -D "$$PGDATA.new" --auth=scram-sha-256 --pwfile=/dev/stdin
          echo 'host all,replication all all scram-sha-256' >>"$$PGDATA.new/pg_hba.conf"
          mv "$$PGDATA.new" "$$PGDATA"
        fi
        exec postgres -c listen_addresses='*' -c max_slot_wal_keep_size=10GB
    volumes: ['primary:/var/lib/postgresql/data']
    x-flocker: {member-of: postgres, fixed-primary: true}
  replica:
    <<: *postgres
    command:
      - |
        if ! [ -d "$$PGDATA" ]; then
          rm -rf "$$PGDATA.new"
          until pg_receivewal -h primary --slot=replica --create-slot --if-not-exists; do sleep 1; done
          pg_basebackup -h primary -D "$$PGDATA.new" --slot=replica --write-recovery-conf --checkpoint=fast
          mv "$$PGDATA.new" "$$PGDATA"
        fi
        exec postgres -c listen_addresses='*'
    volumes: ['replica:/var/lib/postgresql/data']
    x-flocker: {member-of: postgres}

volumes: {primary: {}, replica: {}}
