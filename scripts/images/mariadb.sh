# MariaDB with its client. root logs in from any address without a password.
mapfile -t packages < <(with_libraries mariadb-server-core mariadb-client-core)
unpack "${packages[@]}" mariadb-server libc-bin busybox-static
rm -rf "$root"/usr/share/{doc,man,locale} "$root"/etc/{init.d,systemd,apparmor.d,logcheck,logrotate.d}
# What its own script for a new database calls.
link_busybox
install -d -o 999 -g 999 "$root/run/mysqld" "$root/var/lib/mysql"
cat >"$root/etc/everywhere.sql" <<'EOF'
create user if not exists root@'%';
grant all on *.* to root@'%' with grant option;
EOF
cat >"$root/usr/bin/serve" <<'EOF'
#!/bin/sh
set -e
# A copy of the volume may be from the midst of it.
if ! [ -d /var/lib/mysql/cluster ]; then
  rm -rf /var/lib/mysql/new
  mariadb-install-db --no-defaults --datadir=/var/lib/mysql/new --auth-root-authentication-method=normal \
    --force --skip-name-resolve --skip-test-db --innodb-log-file-size=8M >&2
  mv /var/lib/mysql/new /var/lib/mysql/cluster
fi
exec mariadbd --no-defaults --datadir=/var/lib/mysql/cluster --skip-name-resolve --innodb-log-file-size=8M \
  --plugin-load-add=auth_ed25519 --init-file=/etc/everywhere.sql "$@"
EOF
chmod 755 "$root/usr/bin/serve"
config='"User":"postgres","Env":["PATH=/sbin:/bin"],"Entrypoint":["/bin/serve"],"ExposedPorts":{"3306/tcp":{}},'
config+='"Volumes":{"/var/lib/mysql":{}}'
