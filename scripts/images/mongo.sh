# MongoDB from conda-forge, which lacks mongosh: the shell of version 5.3 takes its name.
unpack libc6 libc-bin busybox-static
rm -rf "$root"/usr/share/{doc,man,locale} "$root"/usr/lib/*/gconv
link_busybox
linked_from_conda mongodb=8.0 mongod
linked_from_conda mongodb=5.3 mongo
ln -s /opt/mongo/bin/mongo "$root/usr/bin/mongosh"
add_user mongodb 999 /data/db
install -d -o 999 -g 999 "$root"/data/{db,configdb}
config='"Env":["PATH=/opt/mongod/bin:/bin"],"Cmd":["mongod"],"ExposedPorts":{"27017/tcp":{}},'
config+='"Volumes":{"/data/db":{},"/data/configdb":{}}'
