# A DNS server that knows only outside.example, at 192.0.2.1.
mapfile -t packages < <(with_libraries dnsmasq-base)
unpack "${packages[@]}" busybox-static
rm -rf "$root"/usr/share/{doc,man,locale}
config='"Env":["PATH=/sbin:/bin"],"Cmd":["dnsmasq","--keep-in-foreground","--user=root","--no-resolv","--no-hosts",'
config+='"--address=/#/","--host-record=outside.example,192.0.2.1"]'
