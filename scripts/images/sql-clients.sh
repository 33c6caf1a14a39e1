# The clients of MariaDB 11.8 and MySQL 8.4, PyMySQL, Connector/Python, PDO, mysql2 and psycopg2. Needs pip and npm.
use_suite trixie
python=$(newest_python)
php=php$(version_of php-cli php)
mapfile -t packages < <(with_libraries "$python-minimal" "lib$python-stdlib" python3-psycopg2 mariadb-client-core "$php"-{cli,common,mysql})
unpack "${packages[@]}" libc-bin busybox-static tzdata
rm -rf "$root"/usr/share/{doc,man,locale} "$root"/usr/lib/*/gconv
ln -s "$python" "$root/usr/bin/python3"
ln -s "$php" "$root/usr/bin/php"
printf 'extension=%s\n' pdo mysqlnd pdo_mysql >"$root/etc/php/${php#php}/cli/php.ini"
linked_from_conda mysql-client=8.4 mysql
linked_from_conda nodejs=26 node
python3 -m pip install --quiet --no-compile --target "$root/usr/lib/python3/dist-packages" --python-version "${python#python}" \
  --only-binary :all: 'PyMySQL[rsa]' mysql-connector-python
npm install --silent --prefix "$root" mysql2
chroot "$root" /bin/python3 -Ec 'import json, subprocess, mysql.connector, psycopg2, pymysql'
config='"Env":["PATH=/opt/mysql/bin:/opt/node/bin:/bin"],"Cmd":["python3"]'
