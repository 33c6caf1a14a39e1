#!/bin/sh
# Copies WordPress into an empty working directory, as the official image does, and runs the command.
set -eo pipefail
# shellcheck source=scripts/images/shared/entrypoint.sh
. /usr/local/lib/entrypoint.sh

case $1 in
  apache2*)
    if ! [ -e index.php ] && ! [ -e wp-includes/version.php ]; then
      echo "WordPress not found in $PWD: copying it"
      cp -R /usr/src/wordpress/. .
      [ "$(id -u)" != 0 ] || chown -R www-data:www-data .
    fi
    if ! [ -s wp-config.php ] && [ "$(env | grep -c '^WORDPRESS_')" != 0 ]; then
      sed "s/@RANDOM@/$(random_hex)/" wp-config-docker.php >wp-config.php
      [ "$(id -u)" != 0 ] || chown www-data:www-data wp-config.php
    fi
    ;;
esac
exec "$@"
