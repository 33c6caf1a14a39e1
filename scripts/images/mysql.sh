# MySQL 8.4 from conda-forge. It needs MYSQL_ROOT_PASSWORD, MYSQL_USER, MYSQL_PASSWORD and MYSQL_DATABASE, as plain words.
unpack libc6 libc-bin busybox-static
rm -rf "$root"/usr/share/{doc,man,locale} "$root"/usr/lib/*/gconv
link_busybox
linked_from_conda mysql-server=8.4 mysqld
install -D -t "$root/opt/mysqld/share/mysql/english" "$work/mysqld/share/mysql/english/errmsg.sys"
add_user mysql 999 /var/lib/mysql
install -d -o 999 -g 999 "$root/var/lib/mysql"
cat >"$root/usr/bin/serve" <<'EOF'
#!/bin/sh
set -e
set -- mysqld --no-defaults --basedir=/opt/mysqld --datadir=/var/lib/mysql/data --skip-name-resolve \
  --innodb-redo-log-capacity=8M "$@"
if ! [ -d /var/lib/mysql/data ]; then
  cat >/tmp/accounts.sql <<SQL
CREATE DATABASE $MYSQL_DATABASE;
CREATE USER root IDENTIFIED BY '$MYSQL_ROOT_PASSWORD', $MYSQL_USER IDENTIFIED BY '$MYSQL_PASSWORD';
GRANT ALL ON *.* TO root WITH GRANT OPTION;
GRANT ALL ON $MYSQL_DATABASE.* TO $MYSQL_USER;
SQL
  "$@" --initialize-insecure --init-file=/tmp/accounts.sql
fi
exec "$@"
EOF
chmod 755 "$root/usr/bin/serve"
config='"User":"mysql","Env":["PATH=/opt/mysqld/bin:/bin"],"Entrypoint":["/bin/serve"],"ExposedPorts":{"3306/tcp":{}},'
config+='"Volumes":{"/var/lib/mysql":{}}'
