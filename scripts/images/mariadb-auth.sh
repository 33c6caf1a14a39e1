# MariaDB that is configured like the official mariadb and mysql images, and demands passwords.
mapfile -t packages < <(with_libraries mariadb-server-core mariadb-client-core)
unpack "${packages[@]}" mariadb-server libc-bin busybox-static gosu
rm -rf "$root"/usr/share/{doc,man,locale} "$root"/etc/{init.d,systemd,apparmor.d,logcheck,logrotate.d,mysql}
rm -rf "$root"/usr/lib/*/gconv "$root"/usr/bin/{aria_*,myisam*,wsrep_*,innochecksum,mariadb-{binlog,check,upgrade}}
link_busybox
add_user mysql 999 /var/lib/mysql
install -d -o 999 -g 999 "$root/run/mysqld" "$root/var/lib/mysql"
mkdir -p "$root/docker-entrypoint-initdb.d" "$root/etc/mysql/conf.d"
install -m 644 "$files/my.cnf" "$root/etc/mysql"
install_entrypoint
config='"Env":["PATH=/usr/local/bin:/usr/sbin:/usr/bin"],"Entrypoint":["docker-entrypoint.sh"],"Cmd":["mariadbd"],'
config+='"ExposedPorts":{"3306/tcp":{}},"Volumes":{"/var/lib/mysql":{}}'
