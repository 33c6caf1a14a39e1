# An FTP server with the user anna, and FTP clients.
mapfile -t packages < <(with_libraries vsftpd curl lftp)
unpack "${packages[@]}" libc-bin busybox-static
rm -rf "$root"/usr/share/{doc,man,locale}
cat >>"$root/etc/passwd" <<'EOF'
ftp:x:998:998::/run/vsftpd/empty:/bin/sh
nobody:x:65534:65534::/:/bin/sh
anna:x:1000:1000::/files:/bin/sh
EOF
# Her password is 'secret'.
printf 'anna:%s:::::::\n' "$(openssl passwd -6 secret)" >"$root/etc/shadow"
printf '%s required pam_unix.so\n' auth account >"$root/etc/pam.d/vsftpd"
install -d -o 1000 -g 1000 "$root/files"
mkdir -p "$root/run/vsftpd/empty"
cat >"$root/etc/vsftpd.conf" <<'EOF'
listen=YES
background=NO
local_enable=YES
write_enable=YES
chroot_local_user=YES
allow_writeable_chroot=YES
local_umask=022
pam_service_name=vsftpd
secure_chroot_dir=/run/vsftpd/empty
EOF
cat >"$root/usr/bin/serve" <<'EOF'
#!/bin/sh
# It fails as a container's first process, which gets the children of others.
vsftpd &
trap 'kill $!' TERM
wait
EOF
chmod 755 "$root/usr/bin/serve"
config='"Env":["PATH=/sbin:/bin"],"Cmd":["serve"],"ExposedPorts":{"21/tcp":{}},"Volumes":{"/files":{}}'
