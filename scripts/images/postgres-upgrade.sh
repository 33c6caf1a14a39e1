# Debian's PostgreSQL in /opt/new, and the previous major version from conda-forge in /opt/old. /bin/upgrade converts the data.
# Debian gets minor releases first, and pg_upgrade can refuse data from a later minor release than its own.
new=$(version_of postgresql postgresql-)
mapfile -t packages < <(with_libraries "postgresql-$new" "postgresql-client-$new")
unpack "${packages[@]}" libc-bin busybox-static tzdata
link_busybox
mkdir "$root/opt"
ln -s "/usr/lib/postgresql/$new" "$root/opt/new"
micromamba create --quiet --yes --prefix "$root/opt/old" --relocate-prefix /opt/old --channel conda-forge "postgresql=$((new - 1))"
rm -rf "$root"/usr/share/{doc,man,locale,perl5} "$root"/usr/lib/postgresql/*/lib/{llvmjit*,bitcode} \
  "$root"/opt/old/{conda-meta,include,lib/*.a,share/{doc,man,terminfo}}
data=/var/lib/postgresql/data
install -d -o 999 -g 999 "$root/run/postgresql" "$root/var/lib/postgresql"
install -d -o 999 -g 999 -m 700 "$root$data"
install -m 755 "$files/serve.sh" "$root/usr/bin/serve"
install -m 755 "$files/upgrade.sh" "$root/usr/bin/upgrade"
config='"User":"postgres","Env":["PATH=/opt/old/bin:/bin","PGDATA='$data'/cluster","LANG=C.UTF-8"],'
config+='"Entrypoint":["/bin/serve"],"ExposedPorts":{"5432/tcp":{}},"Volumes":{"'$data'":{}},"StopSignal":"SIGINT"'
