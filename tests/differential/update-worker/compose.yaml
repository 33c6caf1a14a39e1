x-worker: &worker
  stop_grace_period: 2m
  entrypoint:
    - sh
    - -c
    - |
      trap 'sleep 2; note $$0 $VERSION ends; exit 0' TERM
      note $$0 $VERSION begins
      sleep 3600 & wait
services:
  plain: {<<: *worker, image: $IMAGE, command: plain}
  exposing: {<<: *worker, image: $IMAGE-server, command: exposing}
