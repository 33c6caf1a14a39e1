# HAProxy, which reads /usr/local/etc/haproxy/haproxy.cfg.
mapfile -t packages < <(with_libraries haproxy)
unpack "${packages[@]}" busybox-static
rm -rf "$root"/usr/share/{doc,man,locale}
config='"Env":["PATH=/sbin:/bin"],"Cmd":["haproxy","-W","-db","-f","/usr/local/etc/haproxy/haproxy.cfg"],"StopSignal":"SIGUSR1"'
