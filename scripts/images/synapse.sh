# Synapse, from PyPI. It reads /data/homeserver.yaml. Needs pip for Debian's version of Python.
python=$(newest_python)
mapfile -t packages < <(with_libraries "$python-minimal" "lib$python-stdlib" libstdc++6)
unpack "${packages[@]}" python3-{distutils,lib2to3} libc-bin busybox-static
rm -rf "$root"/usr/share/{doc,man,locale} "$root"/usr/lib/*/gconv
ln -s "$python" "$root/usr/bin/python3"
"$python" -m pip install --quiet --disable-pip-version-check --root-user-action ignore --no-warn-conflicts --target "$root/opt/synapse" matrix-synapse psycopg2-binary
config='"Env":["PATH=/bin","PYTHONPATH=/opt/synapse","LANG=C.UTF-8"],"ExposedPorts":{"8008/tcp":{},"8009/tcp":{},"8448/tcp":{}},'
config+='"Cmd":["python3","-m","synapse.app.homeserver","--config-path","/data/homeserver.yaml"]'
