# Prometheus, with the paths and the user of prom/prometheus.
unpack prometheus libc6 busybox-static
rm -rf "$root"/usr/share/{doc,man,locale} "$root"/usr/lib/*/gconv "$root/usr/bin/promtool"
add_user nobody 65534 /prometheus
install -d -o 65534 -g 65534 "$root/prometheus"
config='"User":"nobody","Env":["PATH=/bin"],"Entrypoint":["prometheus"],"ExposedPorts":{"9090/tcp":{}},"Volumes":{"/prometheus":{}},'
config+='"Cmd":["--config.file=/etc/prometheus/prometheus.yml","--storage.tsdb.path=/prometheus"]'
