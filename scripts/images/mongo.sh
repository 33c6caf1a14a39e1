# MongoDB from conda-forge, which lacks mongosh: the shell of version 5.3 takes its name.
unpack libc6 libc-bin busybox-static
rm -rf "$root"/usr/share/{doc,man,locale} "$root"/usr/lib/*/gconv
link_busybox
for wanted in mongod=8.0 mongo=5.3; do
  program=${wanted%=*}
  micromamba create --quiet --yes --prefix "$work/$program" --channel conda-forge "mongodb=${wanted#*=}"
  install -D --strip "$work/$program/bin/$program" "$root/opt/$program/bin/$program"
  ldd "$work/$program/bin/$program" | awk -v work="$work" 'index($3, work) == 1 { print $3 }' |
    xargs install -D -t "$root/opt/$program/lib"
done
ln -s /opt/mongo/bin/mongo "$root/usr/bin/mongosh"
add_user mongodb 999 /data/db
install -d -o 999 -g 999 "$root"/data/{db,configdb}
config='"Env":["PATH=/opt/mongod/bin:/bin"],"Cmd":["mongod"],"ExposedPorts":{"27017/tcp":{}},'
config+='"Volumes":{"/data/db":{},"/data/configdb":{}}'
