# WordPress on Apache, configured like the official wordpress image.
php=$(version_of libapache2-mod-php libapache2-mod-php)
mapfile -t packages < <(with_libraries "libapache2-mod-php$php" "php$php-"{common,mysql,opcache} libaprutil1)
theme=$(apt-cache "${apt_cache[@]}" depends wordpress | sed -n 's/.*Recommends: \(wordpress-theme-.*\)/\1/p')
unpack "${packages[@]}" apache2-bin media-types tzdata libc-bin busybox-static \
  wordpress "$theme" php-getid3 libjs-cropper libjs-underscore
link_busybox
add_user www-data 33 /var/www
# Upstream's layout: one directory without links, which the entry point copies into the volume.
rm "$root"/usr/share/wordpress/{.htaccess,wp-config.php,wp-includes/certificates/ca-bundle.crt}
mkdir -p "$root/usr/src" "$root/etc/apache2"
cp -rL "$root/usr/share/wordpress" "$root/usr/src"
rm -rf "$root"/usr/share/{doc,man,locale,wordpress,php,javascript} "$root"/usr/lib/{file,*/gconv} "$root/var/lib/wordpress"
install -m 644 "$files/wp-config.php" "$root/usr/src/wordpress/wp-config-docker.php"
install -d -o 33 -g 33 -m 1777 "$root/var/www/html"
sed "s/@PHP@/$php/" "$files/apache2.conf" >"$root/etc/apache2/apache2.conf"
{
  printf 'extension=%s\n' mysqlnd mysqli ctype exif iconv tokenizer
  printf '%s\n' zend_extension=opcache display_errors=Off log_errors=On
} >"$root/etc/php/$php/apache2/php.ini"
printf '#!/bin/sh\nrm -f /run/apache2.pid\nexec apache2 -DFOREGROUND "$@"\n' >"$root/usr/bin/apache2-foreground"
chmod 755 "$root/usr/bin/apache2-foreground"
install_entrypoint
config='"Env":["PATH=/usr/local/bin:/usr/sbin:/usr/bin"],"WorkingDir":"/var/www/html","StopSignal":"SIGWINCH",'
config+='"Entrypoint":["docker-entrypoint.sh"],"Cmd":["apache2-foreground"],'
config+='"ExposedPorts":{"80/tcp":{}},"Volumes":{"/var/www/html":{}}'
