# Valkey from conda-forge. Like the official image, it saves to /data and turns only protected mode off.
unpack libc6 libc-bin busybox-static
rm -rf "$root"/usr/share/{doc,man,locale} "$root"/usr/lib/*/gconv
linked_from_conda valkey-server=9 valkey-server
install --strip "$work"/valkey-server/bin/valkey-{benchmark,cli} "$root/opt/valkey-server/bin"
add_user valkey 999 /data
install -d -o 999 -g 999 "$root/data"
config='"User":"valkey","WorkingDir":"/data","Env":["PATH=/opt/valkey-server/bin:/bin"],'
config+='"Cmd":["valkey-server","--protected-mode","no"],"ExposedPorts":{"6379/tcp":{}}'
