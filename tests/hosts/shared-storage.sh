#!/usr/bin/env bash
# A service on a shared path moves and fails over with one writer, and never starts where the mount is missing or hangs.
# Bind mounts stand in for the file server. NFS and CIFS volumes are followed up to Docker's attempt to mount them.
# Needs: --hosts 3 --images busybox
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

inside() { nsenter --target "$(pgrep -of "^[^ ]*flocker up --name host-$1 .*${FLOCKER_SOCKET%/*/*}/")" --net --mount --pid -- "${@:2}"; }
says() { "${@:2}" 2>&1 | grep -E -- "$1"; }
runs_on() { on "$1" docker ps --format '{{.Names}}' | grep -q "$2"; }
server=$work/server nas=$work/nas
mkdir "$server" "$nas"
setup inside 3 mount --bind "$server" "$nas"
cat >compose.yaml <<END
name: media
x-flocker: {shared-paths: [$nas]}
services:
  writer:
    image: busybox:debian
    command: [sh, -c, 'while :; do echo \$\$FLOCKER_EPOCH >>/data/log; sleep 0.1; done']
    restart: always
    stop_grace_period: 1s
    volumes: ['$nas/data:/data']
  reader:
    image: busybox:debian
    command: [sleep, '1000']
    stop_grace_period: 1s
    restart: always
    scale: 2
    extra_hosts: ['host.docker.internal:host-gateway']
    volumes: ['$nas:/data:ro']
END
check "the plan disowns the data" says 'neither replicates nor backs up' flocker deploy --plan
check "deploy explains host-gateway" says "'host-gateway' is whichever node" flocker deploy
check "the writer runs on the one node with the mount" soon 20 runs_on 3 writer
check "so does the reader" soon 20 runs_on 3 reader
check "status promises no failover" says '"can_fail_over": ?false' flocker status --json
check "and names the nodes without the mount" soon 20 says 'host-1 lacks.*not mounted' flocker status
check "a move to a node without the mount is refused" says 'is not mounted' flocker move writer --to host-1
check "a clone is refused" says 'cannot be cloned' flocker deploy -p copy --clone-from media

setup inside 2 mount --bind "$server" "$nas"
check "it moves once the mount is there" soon 40 flocker move writer --to host-2
setup inside 3 umount --lazy "$nas"
check "a replica without the mount is no failover" soon 30 says 'unhealthy.*not mounted' flocker status
setup inside 3 mount --bind "$server" "$nas"
check "it is one again with the mount" soon 30 says '"can_fail_over": ?true' flocker status --json
# A FUSE mount whose server never answers blocks as a dead NFS mount does.
exec 7<>/dev/fuse
setup inside 1 mount -i -t fuse -o fd=7,rootmode=40000,user_id=0,group_id=0 hung "$nas"
check "the agent reports its hung mount" soon 30 says 'host-1 lacks.*does not respond' flocker status

setup inside 2 iptables -I INPUT -p udp -j DROP
check "it fails over in a partition" soon 40 runs_on 3 writer
sleep 3
setup inside 2 iptables -D INPUT -p udp -j DROP
sleep 5
equal "three writers followed one another" 3 "$(uniq "$server/data/log" | wc -l)"
equal "nothing was written below the mount point" "" "$(ls "$nas")"
exec 7>&-
setup flocker down --yes
rm compose.yaml

setup docker run -d --pull never --network host busybox:debian httpd -f -p 7445
cat >shares.yaml <<'END'
name: shares
x-app: &app {image: 'busybox:debian', command: [sleep, '1000'], deploy: {placement: {constraints: [node.hostname==host-1]}}}
services:
  smb: {<<: *app, volumes: ['smb:/data']}
  nfs: {<<: *app, volumes: ['nfs:/data:ro']}
  down: {<<: *app, volumes: ['down:/data:ro']}
volumes:
  smb: {driver_opts: {type: cifs, device: //10.77.0.1/a, o: 'port=7445,username=ann,password=hunter2'}}
  nfs: {driver_opts: {type: nfs, device: ':/a', o: 'addr=10.77.0.1,port=7445,nfsvers=4,soft'}}
  down: {driver_opts: {type: nfs, device: ':/a', o: 'addr=10.77.0.1,port=7446'}}
END
flocker deploy -f shares.yaml --plan >said 2>&1
flocker deploy -f shares.yaml --wait --timeout 20s >>said 2>&1
refute "a share that cannot be mounted fails the deployment" test $? = 0
check "status has the cause" soon 30 says 'failed to mount local volume' flocker status
check "the service's log has Docker's message" soon 30 says 'mount //10.77.0.1/a' flocker service logs smb
check "status names a server that is down" soon 20 says 'file server 10.77.0.1 is not available' flocker status
docker volume ls -q | xargs docker volume inspect --format '{{.Options.type}} {{.Options.device}} {{.Options.o}}' >options
check "Docker has the CIFS options" grep -x 'cifs //10.77.0.1/a port=7445,username=ann,password=hunter2' options
check "Docker has the NFS options" grep -x 'nfs :/a addr=10.77.0.1,port=7445,nfsvers=4,soft' options
{ flocker status; flocker events; setup flocker service show smb; } >>said
refute "no output has the password" grep hunter2 said
refute "no container runs without its share" runs_on 1 'smb\|nfs\|down'
