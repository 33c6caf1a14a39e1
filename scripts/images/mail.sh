# Postfix, Dovecot and mail clients. Every user at $DOMAIN except 'nobody' has a mailbox with the password 'secret'.
python=$(newest_python)
mapfile -t packages < <(with_libraries postfix dovecot-core dovecot-imapd dovecot-lmtpd dovecot-pop3d curl \
  "$python-minimal" "lib$python-stdlib")
unpack "${packages[@]}" libc-bin busybox-static
rm -rf "$root"/usr/share/{doc,man,locale}
ln -s "$python" "$root/usr/bin/python3"
# What starts Postfix is a script of many words.
link_busybox
for user in postfix:101 postdrop:102 dovecot:103 dovenull:104 mail:1000 nobody:65534; do
  echo "${user%:*}:x:${user#*:}:${user#*:}::/:/bin/false" >>"$root/etc/passwd"
  echo "${user%:*}:x:${user#*:}:" >>"$root/etc/group"
done
install -d -o 1000 -g 1000 "$root/mail"
chown 0:102 "$root"/usr/sbin/post{drop,queue}
chmod 2755 "$root"/usr/sbin/post{drop,queue}
mkdir -p "$root"/var/{lib,spool/postfix}
install -d -o 101 -g 101 -m 700 "$root"/var/lib/postfix "$root"/var/spool/postfix/private
# What is put off is tried again at once.
cat >"$root/etc/postfix/main.cf" <<'EOF'
compatibility_level = 3.6
maillog_file = /dev/stdout
import_environment = DOMAIN MAIL_CONFIG
mydestination =
alias_maps =
virtual_mailbox_maps = static:mailbox
virtual_transport = lmtp:unix:private/mailboxes
smtp_tls_security_level = may
smtpd_recipient_restrictions = check_recipient_access inline:{nobody@=REJECT}
smtpd_sasl_auth_enable = yes
smtpd_sasl_type = dovecot
smtpd_sasl_path = private/auth
smtpd_relay_restrictions = permit_sasl_authenticated, reject_unauth_destination
smtpd_peername_lookup = no
smtpd_authorized_xclient_hosts = 10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16
queue_run_delay = 1s
minimal_backoff_time = 1s
EOF
sed 's/^\([a-z].* \)y\( *[-0-9?]* *[-0-9?]* *[a-z]\)/\1n\2/; /^qmgr/s/300/1/' \
  "$root/usr/share/postfix/master.cf.dist" >"$root/etc/postfix/master.cf"
cat >"$root/etc/dovecot/dovecot.conf" <<'EOF'
protocols = imap lmtp pop3
listen = *
log_path = /dev/stderr
ssl = no
login_trusted_networks = 10.0.0.0/8 172.16.0.0/12 192.168.0.0/16
auth_failure_delay = 0
mail_location = maildir:~
passdb {
  driver = static
  args = password=secret
}
userdb {
  driver = static
  args = uid=1000 gid=1000 home=/mail/%d/%n
}
service auth {
  unix_listener /var/spool/postfix/private/auth {
    mode = 0666
  }
}
service lmtp {
  unix_listener /var/spool/postfix/private/mailboxes {
    mode = 0666
  }
}
EOF
cat >"$root/usr/bin/serve" <<'EOF'
#!/bin/sh
set -e
# The folder of a new volume is its own.
chown 1000:1000 /mail
postconf "virtual_mailbox_domains=$DOMAIN" "myhostname=mail.$DOMAIN" "relayhost=$RELAY"
dovecot
exec postfix start-fg
EOF
chmod 755 "$root/usr/bin/serve"
config='"Env":["PATH=/sbin:/bin"],"Cmd":["serve"],"Volumes":{"/mail":{}}'
