# Python with Django, Gunicorn, Celery, and clients for PostgreSQL and Redis.
mapfile -t packages < <(with_dependencies python3-{django,gunicorn,celery,psycopg2,redis} | grep -vE '^(perl|dpkg$|tar$|debconf$)')
unpack "${packages[@]}" libc-bin busybox-static
rm -rf "$root"/usr/share/{doc,man,locale} "$root"/usr/lib/*/gconv
add_user app 1000 /tmp
config='"User":"app","Env":["PATH=/bin","LANG=C.UTF-8","PYTHONUNBUFFERED=1"],"Cmd":["python3"],"ExposedPorts":{"8000/tcp":{}}'
