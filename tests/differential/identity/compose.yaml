services:
  nameless:
    image: $IMAGE
    restart: always
    command:
      - sh
      - -c
      - |
        note hostname "$$(hostname | sed -E 's/^[0-9a-f]{12}$$/an id/')"
        note variables "$$(env | grep -q ^FLOCKER_ && echo some || echo none)"
        grep -oE 'containers/[0-9a-f]{64}/hostname' /proc/self/mountinfo >>/var/ids
        note ids "$$(sort -u /var/ids | wc -l) in $$(wc -l </var/ids) starts"
        exec exits nameless 1
