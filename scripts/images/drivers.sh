# Python with drivers for PostgreSQL, MariaDB, MongoDB and Redis.
python=$(newest_python)
mapfile -t packages < <(with_libraries "$python-minimal" "lib$python-stdlib" python3-psycopg2)
unpack "${packages[@]}" python3-{pymysql,pymongo,bson,redis,async-timeout,packaging,deprecated,wrapt} libc-bin busybox-static
rm -rf "$root"/usr/share/{doc,man,locale} "$root"/usr/lib/*/gconv
ln -s "$python" "$root/usr/bin/python3"
# Compiles the modules, which every start would do again.
chroot "$root" /bin/python3 -Ec 'import concurrent.futures.thread, http.client, psycopg2, pymongo, pymysql, redis'
config='"Env":["PATH=/bin"],"Cmd":["python3"]'
