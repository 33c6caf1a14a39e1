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
# Compiles the modules, which every start would do again.
chroot "$root" /bin/python3 -Ec 'from patroni import __main__, api, config, ha, validator; import patroni.dcs.etcd3' 2>/dev/null
config='"User":"postgres","Env":["PATH=/usr/lib/postgresql/'$newest'/bin:/usr/bin","LANG=C.UTF-8"],'
config+='"Cmd":["patroni","/etc/patroni.yml"],"ExposedPorts":{"5432/tcp":{}}'
