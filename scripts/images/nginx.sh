# nginx that answers with the address of its container.
mapfile -t packages < <(with_libraries nginx)
unpack "${packages[@]}" libc-bin busybox-static
rm -rf "$root"/usr/share/{doc,man,locale}
mkdir -p "$root"/etc/nginx "$root"/var/{log,lib}/nginx
cat >"$root/etc/nginx/nginx.conf" <<'EOF'
daemon off;
user root root;
error_log stderr;
pid /run/nginx.pid;
events {}
http {
  access_log off;
  server {
    listen 80;
    location / { return 200 "$server_addr\n"; }
  }
}
EOF
config='"Env":["PATH=/sbin:/bin"],"Cmd":["nginx"],"ExposedPorts":{"80/tcp":{}},"StopSignal":"SIGQUIT"'
