# OpenSSH that lets anna in with the password 'open sesame' or with $KEYS.
mapfile -t packages < <(with_libraries openssh-server openssh-client)
unpack "${packages[@]}" libc-bin busybox-static
rm -rf "$root"/usr/share/{doc,man,locale}
echo 'anna:x:1000:1000::/home/anna:/bin/sh' >>"$root/etc/passwd"
echo 'sshd:x:100:65534::/run/sshd:/bin/false' >>"$root/etc/passwd"
# shellcheck disable=SC2016 # The dollar signs are part of a password hash.
echo 'anna:$6$rounds=1000$flocker$UA7I0nX.4nZV2x7/1YjVvaZSPmU8UZL15qyVhfncoDFT1ndztltmRAmLtL3Y/DD0r0PB7hhYQI5z2es8rljES0:19000::::::' >"$root/etc/shadow"
printf '%s\n' 'HostKey /home/key' 'AuthorizedKeysFile /home/keys' 'StrictModes no' 'PidFile none' \
  'Subsystem sftp internal-sftp' >"$root/etc/ssh/sshd_config"
cat >"$root/usr/bin/serve" <<'EOF'
#!/bin/sh
set -e
mkdir -p /run/sshd /home/anna
chown 1000:1000 /home/anna
[ -f /home/key ] || ssh-keygen -q -t ed25519 -N '' -f /home/key
echo "$KEYS" >/home/keys
exec /usr/sbin/sshd -D -e
EOF
chmod 755 "$root/usr/bin/serve"
config='"Env":["PATH=/bin:/sbin"],"Cmd":["/bin/serve"],"ExposedPorts":{"22/tcp":{}},"Volumes":{"/home":{}}'
