# PostgreSQL that trusts every client, with the VOLUME of postgres:17 and earlier.
newest=$(version_of postgresql postgresql-)
mapfile -t packages < <(with_libraries "postgresql-$newest" "postgresql-client-$newest")
unpack "${packages[@]}" libc-bin busybox-static tzdata
rm -rf "$root"/usr/share/{doc,man,locale,perl5} "$root"/usr/lib/postgresql/*/lib/{llvmjit*,bitcode}
home=/usr/lib/postgresql/$newest/bin data=/var/lib/postgresql/data
install -d -o 999 -g 999 "$root/run/postgresql" "$root/var/lib/postgresql"
install -d -o 999 -g 999 -m 700 "$root$data"
cat >"$root/usr/bin/serve" <<'EOF'
#!/bin/sh
set -e
# A copy of the volume may be from the midst of it.
if ! [ -d "$PGDATA" ]; then
  rm -rf "$PGDATA.new"
  initdb --pgdata="$PGDATA.new" --username=postgres --auth=trust --no-instructions >&2
  echo 'host all all all trust' >>"$PGDATA.new/pg_hba.conf"
  mv "$PGDATA.new" "$PGDATA"
fi
exec postgres -c listen_addresses='*' "$@"
EOF
chmod 755 "$root/usr/bin/serve"
config='"User":"postgres","Env":["PATH='$home':/bin","PGDATA='$data'/cluster","LANG=C.UTF-8"],'
config+='"Entrypoint":["/bin/serve"],"ExposedPorts":{"5432/tcp":{}},"Volumes":{"'$data'":{}},"StopSignal":"SIGINT"'
