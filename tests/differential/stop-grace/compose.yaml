services:
  slow:
    image: $IMAGE
    stop_grace_period: 2m
    command: [sh, -c, 'trap "sleep 12; note slow finished; exit" TERM; note slow began; sleep 3600 & wait']
  deaf: {image: $IMAGE, stop_grace_period: 1s, command: [sh, -c, 'trap "" TERM; note deaf began; sleep 3600']}
