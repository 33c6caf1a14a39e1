#!/bin/bash
# A wait fails for a crash loop and not for a few crashes, and the lists call such a service restarting.
# Needs: --images busybox
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

# describe SCRIPT: writes a project whose only service runs this script.
describe() {
  cat >compose.yaml <<YAML
services:
  sender:
    image: busybox:debian
    command: [sh, -c, '$1']
    restart: unless-stopped
    stop_grace_period: 200ms
YAML
}
shows() { flocker "${@:2}" | grep -qi "$1"; }

describe 'sleep 2; exit 3'
flocker deploy --wait >../said 2>&1
equal "the first deployment fails" 1 $?
check "it names the cause" grep 'exit code 3' ../said
check "ps shows the loop" soon 40 shows restarting ps
check "so does service ls" soon 40 shows restarting service ls
check "so does compose ps" soon 40 shows restarting compose ps
flocker compose up -d --wait
equal "a repeated deployment fails" 1 $?

describe 'sleep 1; [ -e /crashed ] && exec sleep 9999; touch /crashed; exit 3'
check "a repair may crash once" flocker compose up -d --wait
