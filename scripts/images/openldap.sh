# OpenLDAP. It reads /etc/ldap/slapd.conf.
mapfile -t packages < <(with_libraries slapd | grep -v perl)
unpack "${packages[@]}" libc-bin busybox-static
rm -rf "$root"/usr/share/{doc,man,locale} "$root"/usr/lib/*/gconv
config='"Env":["PATH=/sbin:/bin"],"Cmd":["slapd","-f","/etc/ldap/slapd.conf","-d","none"],"ExposedPorts":{"389/tcp":{}}'
