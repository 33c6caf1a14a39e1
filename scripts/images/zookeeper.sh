# ZooKeeper on a Java runtime, and Python with its driver kazoo.
python=$(newest_python)
java=openjdk-$(version_of default-jre-headless openjdk-)-jre-headless
mapfile -t packages < <(with_libraries "$python-minimal" "lib$python-stdlib" libstdc++6 zlib1g)
unpack "${packages[@]}" "$java" lib{zookeeper,slf4j,dropwizard-metrics,snappy,commons-io,netty}-java python3-{kazoo,six} busybox-static
rm -rf "$root"/usr/share/{doc,man,locale} "$root"/usr/lib/*/gconv "$root"/usr/lib/jvm/*/lib/server/classes_nocoops.jsa
ln -s "$python" "$root/usr/bin/python3"
ln -sr "$root"/usr/lib/jvm/java-??-*/bin/java "$root/usr/bin/java"
link_busybox
# Compiles the modules, which every start would do again.
chroot "$root" /bin/python3 -Ec 'import concurrent.futures.thread, http.client, json, kazoo.client'
config='"Env":["PATH=/usr/bin"],"ExposedPorts":{"2181/tcp":{}}'
