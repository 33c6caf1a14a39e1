# Mosquitto, with the paths of eclipse-mosquitto.
mapfile -t packages < <(with_libraries mosquitto)
unpack "${packages[@]}" libc-bin busybox-static
rm -rf "$root"/usr/share/{doc,man,locale} "$root"/usr/lib/*/gconv
add_user mosquitto 1883 /mosquitto
install -d -o 1883 -g 1883 "$root"/mosquitto/{config,data}
config='"Env":["PATH=/sbin:/bin"],"Cmd":["mosquitto","-c","/mosquitto/config/mosquitto.conf"],"ExposedPorts":{"1883/tcp":{}}'
