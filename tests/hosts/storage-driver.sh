#!/usr/bin/env bash
# No container starts on a storage driver that would lose its own files, and the reason is named.
# Needs: --hosts 1 --images busybox
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

echo "services: {web: {image: 'busybox:debian', command: [sleep, '9999']}}" >compose.yaml
agent=$(pgrep -of "^[^ ]*flocker up --name host-1 .*${FLOCKER_SOCKET%/*/*}/")
setup docker save --output ../image.tar busybox:debian
echo '{"storage-driver": "vfs", "features": {"containerd-snapshotter": false}}' >"/proc/$agent/root/run/docker.json"
setup restart_docker 1
setup docker load --input ../image.tar

flocker deploy --wait --timeout 30s 2>&1 | tee ../said
check "the deployment names the driver" grep -q 'storage driver is vfs' ../said
equal "no container runs" "" "$(docker ps --quiet --filter label=com.docker.compose.service=web)"
