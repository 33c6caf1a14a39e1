# Python with WebSockets and gRPC, for clients and servers.
python=$(newest_python)
mapfile -t packages < <(with_libraries "$python-minimal" "lib$python-stdlib" python3-grpcio python3-websockets)
unpack "${packages[@]}" libc-bin busybox-static
rm -rf "$root"/usr/share/{doc,man,locale}
ln -s "$python" "$root/usr/bin/python3"
config='"Env":["PATH=/bin","PYTHONDONTWRITEBYTECODE=1"],"Cmd":["python3"]'
