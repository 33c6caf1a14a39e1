# Meilisearch, from conda-forge.
unpack libc6 libc-bin busybox-static ca-certificates
rm -rf "$root"/usr/share/{doc,man,locale} "$root"/usr/lib/*/gconv
mkdir -p "$root/etc/ssl/certs" "$root/meili_data"
cat "$root"/usr/share/ca-certificates/mozilla/* >"$root/etc/ssl/certs/ca-certificates.crt"
linked_from_conda meilisearch meilisearch
config='"Env":["PATH=/opt/meilisearch/bin:/bin","MEILI_HTTP_ADDR=0.0.0.0:7700","MEILI_NO_ANALYTICS=true"],'
config+='"WorkingDir":"/meili_data","Cmd":["meilisearch"],"ExposedPorts":{"7700/tcp":{}}'
