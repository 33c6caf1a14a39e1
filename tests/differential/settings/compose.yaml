services:
  app:
    image: $IMAGE
    read_only: true
    cap_drop: [ALL]
    cap_add: [CHOWN]
    shm_size: 8m
    ulimits: {nofile: {soft: 100, hard: 200}}
    sysctls: {net.core.somaxconn: 77}
    extra_hosts: ['printer:192.0.2.7']
    command:
      - sh
      - -c
      - |
        echo to-stdout; echo to-stderr >&2
        note root $$(touch /var/file 2>&1)
        note capabilities $$(grep CapEff /proc/self/status)
        note limits $$(ulimit -Sn) $$(ulimit -Hn) $$(cat /proc/sys/net/core/somaxconn) $$(df -k /dev/shm | awk 'END {print $$2}')
        exec idle hosts $$(grep printer /etc/hosts)
