# MediaWiki on php-fpm, for MariaDB, without extensions. MW_CONFIG_FILE names its settings.
php=$(version_of php-fpm php)
mapfile -t packages < <(with_libraries "php$php-"{fpm,cli,common,intl,mbstring,mysql,opcache,xml})
unpack "${packages[@]}" mediawiki mediawiki-classes tzdata libc-bin busybox-static
rm -rf "$root"/usr/share/{doc,man,locale} "$root"/usr/lib/*/gconv
rm -rf "$root"/usr/share/mediawiki/extensions-core/* "$root"/var/lib/mediawiki/extensions/*
link_busybox
add_user www-data 33 /var/www
install -d -o 33 -g 33 "$root/var/cache/mediawiki" "$root/var/log/mediawiki"
ln -s "php$php" "$root/usr/bin/php"
ln -s "php-fpm$php" "$root/usr/sbin/php-fpm"
{
  printf 'extension=%s\n' mysqlnd mysqli calendar ctype dom fileinfo iconv intl mbstring posix tokenizer xml xmlreader
  printf '%s\n' zend_extension=opcache display_errors=Off log_errors=On
} | tee "$root/etc/php/$php/cli/php.ini" >"$root/etc/php/$php/fpm/php.ini"
printf '%s\n' '[global]' error_log=/proc/self/fd/2 daemonize=no '[www]' user=www-data listen=9000 pm=static \
  pm.max_children=2 clear_env=no catch_workers_output=yes >"$root/etc/php/$php/fpm/php-fpm.conf"
config='"Env":["PATH=/usr/sbin:/usr/bin"],"WorkingDir":"/usr/share/mediawiki","StopSignal":"SIGQUIT",'
config+='"Cmd":["php-fpm"],"ExposedPorts":{"9000/tcp":{}}'
