# Redis without a password.
mapfile -t packages < <(with_libraries redis-server redis-tools)
unpack "${packages[@]}" libc-bin busybox-static
rm -rf "$root"/usr/share/{doc,man,locale}
install -d -o 999 -g 999 "$root/data"
config='"User":"postgres","WorkingDir":"/data","Env":["PATH=/bin"],"Volumes":{"/data":{}},'
config+='"Cmd":["redis-server","--protected-mode","no","--appendonly","yes"],"ExposedPorts":{"6379/tcp":{}}'
