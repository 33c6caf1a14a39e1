# Gitea, from conda-forge, with Git. It reads its settings from /data/custom/conf/app.ini.
mapfile -t packages < <(with_libraries git bash)
unpack "${packages[@]}" busybox-static
rm -rf "$root"/usr/share/{doc,man,locale,perl5}
from_conda gitea gitea
link_busybox
add_user git 1000 /data
install -d -o 1000 -g 1000 "$root/data" "$root/attachments"
config='"User":"git","Env":["PATH=/bin","USER=git","HOME=/data","GITEA_WORK_DIR=/data"],'
config+='"Cmd":["gitea","web"],"ExposedPorts":{"3000/tcp":{}}'
