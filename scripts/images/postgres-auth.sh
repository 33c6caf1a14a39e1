# PostgreSQL that is configured like the official postgres:18 image, and demands passwords.
version=$(version_of postgresql postgresql-)
mapfile -t packages < <(with_libraries "postgresql-$version" "postgresql-client-$version")
unpack "${packages[@]}" libc-bin busybox-static tzdata gosu
rm -rf "$root"/usr/share/{doc,man,locale,perl5} "$root"/usr/lib/postgresql/*/lib/{llvmjit*,bitcode}
link_busybox
home=/var/lib/postgresql
data=$home/$version/docker
install -d -o 999 -g 999 "$root/run/postgresql"
install -d -o 999 -g 999 -m 1777 "$root$home"
mkdir "$root/docker-entrypoint-initdb.d"
echo "listen_addresses = '*'" >>"$root/usr/share/postgresql/$version/postgresql.conf.sample"
install_entrypoint
config='"Env":["PATH=/usr/local/bin:/usr/lib/postgresql/'$version'/bin:/usr/sbin:/usr/bin","PGDATA='$data'","LANG=C.UTF-8"],'
config+='"Entrypoint":["docker-entrypoint.sh"],"Cmd":["postgres"],"StopSignal":"SIGINT",'
config+='"ExposedPorts":{"5432/tcp":{}},"Volumes":{"'$home'":{}}'
