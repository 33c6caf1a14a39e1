services:
  web:
    image: $IMAGE
    command: [sh, -c, 'exec serve 80 $$(hostname)']
    hostname: chosen
    container_name: names-fixed
    networks: {default: {aliases: [www]}}
  client:
    image: $IMAGE
    links: ['web:linked']
    command:
      - sh
      - -c
      - |
        for name in web www linked names-fixed; do
          until wget -q -O /tmp/page http://$$name/; do sleep 1; done
          note $$name $$(cat /tmp/page)
        done
        exec idle
