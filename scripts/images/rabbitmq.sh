# RabbitMQ, with the ports and the VOLUME of the official image.
mapfile -t packages < <(with_dependencies rabbitmq-server | grep -E '^(erlang|rabbitmq|lib|zlib)' | grep -vE '^lib(perl|python)')
unpack "${packages[@]}" libc-bin busybox-static
rm -rf "$root"/usr/share/{doc,man,locale} "$root"/usr/lib/*/gconv
link_busybox
add_user rabbitmq 999 /var/lib/rabbitmq
mkdir -p "$root"/var/{lib,log}/rabbitmq "$root/etc/rabbitmq"
chown -R 999:999 "$root"/var/{lib,log}/rabbitmq
config='"User":"rabbitmq","Env":["PATH=/usr/lib/rabbitmq/bin:/bin","HOME=/var/lib/rabbitmq","LANG=C.UTF-8","RABBITMQ_LOGS=-"],'
config+='"Cmd":["rabbitmq-server"],"Volumes":{"/var/lib/rabbitmq":{}},'
config+='"ExposedPorts":{"4369/tcp":{},"5671/tcp":{},"5672/tcp":{},"15691/tcp":{},"15692/tcp":{},"25672/tcp":{}}'
