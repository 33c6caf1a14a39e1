x-listener: &listener
  stop_grace_period: 2m
  entrypoint:
    - sh
    - -c
    - |
      for signal in TERM USR1 USR2; do trap "note $$0 $$signal; exit 0" $$signal; done
      note listening
      sleep 3600 & wait
services:
  default: {<<: *listener, image: $IMAGE, command: default}
  by-image: {<<: *listener, image: $IMAGE-quit, command: by-image}
  by-file: {<<: *listener, image: $IMAGE-quit, command: by-file, stop_signal: SIGUSR1, volumes: [/data]}
