# PostgreSQL with Patroni, like the image of examples/postgres-patroni.
newest=$(version_of postgresql postgresql-)
mapfile -t packages < <({
  with_libraries "postgresql-$newest" "postgresql-client-$newest"
  with_dependencies patroni python3-etcd
} | sort -u)
unpack "${packages[@]}" libc-bin busybox-static tzdata
rm -rf "$root"/usr/share/{doc,man,locale,perl5} "$root"/usr/lib/*/gconv "$root"/usr/lib/postgresql/*/lib/{llvmjit*,bitcode}
link_busybox
install -d -o 999 -g 999 "$root/run/postgresql" "$root/var/lib/postgresql"
config='"User":"postgres","Env":["PATH=/usr/lib/postgresql/'$newest'/bin:/usr/bin","LANG=C.UTF-8"],'
config+='"Cmd":["patroni","/etc/patroni.yml"],"ExposedPorts":{"5432/tcp":{}}'
