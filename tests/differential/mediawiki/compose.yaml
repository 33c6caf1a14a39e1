x-flocker: {placement: spread}
services:
  web:
    image: nginx:debian
    restart: always
    ports: ['$PORT1:80']
    volumes: ['./nginx.conf:/etc/nginx/nginx.conf:ro', 'site:/site:ro']
    depends_on: [wiki]
  wiki:
    image: mediawiki:debian
    restart: always
    environment: {MW_CONFIG_FILE: /site/LocalSettings.php}
    volumes: ['site:/site']
    depends_on: {install: {condition: service_completed_successfully}}
  install:
    image: mediawiki:debian
    volumes: ['site:/site']
    depends_on: {db: {condition: service_healthy}}
    command:
      - sh
      - -ec
      - |
        [ ! -e /site/LocalSettings.php ] || exit 0
        php maintenance/install.php --dbserver db --dbname wiki --dbuser wiki --dbpass example --confpath /site \
          --server http://wiki.example --scriptpath '' --pass only-for-this-test Orchard Admin
        echo 'User-agent: *' >/site/robots.txt
  db:
    image: mariadb-auth:debian
    restart: always
    environment: {MARIADB_ROOT_PASSWORD: example, MARIADB_DATABASE: wiki, MARIADB_USER: wiki, MARIADB_PASSWORD: example}
    volumes: ['db:/var/lib/mysql']
    healthcheck: {test: mariadb -h 127.0.0.1 -u wiki -pexample -e 'select 1', interval: 3s, retries: 60}
volumes:
  site:
  db:
