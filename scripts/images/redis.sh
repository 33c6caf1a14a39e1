# Redis without a password. Like redis:8, it saves to /data and declares no VOLUME.
mapfile -t packages < <(with_libraries redis-server redis-tools)
unpack "${packages[@]}" libc-bin busybox-static
rm -rf "$root"/usr/share/{doc,man,locale}
install -d -o 999 -g 999 "$root/data"
config='"User":"postgres","WorkingDir":"/data","Env":["PATH=/bin"],'
config+='"Cmd":["redis-server","--protected-mode","no","--appendonly","yes"],"ExposedPorts":{"6379/tcp":{}}'
