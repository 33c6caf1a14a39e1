services:
  plain:
    image: $IMAGE
    command: reflect plain
    ports: ['$PORT1:80']
    networks: {default: {ipv4_address: 10.92.0.100}}
  stored:
    image: $IMAGE
    command: reflect stored
    ports: ['$PORT2:80']
    volumes: ['stored:/data']
    networks: {default: {ipv4_address: 10.92.0.101}}
  bound:
    image: $IMAGE
    # httpd takes no name, so the host name is resolved for it.
    command: [sh, -c, 'exec reflect bound $$(hostname -i)']
  client:
    image: $IMAGE
    command: idle
volumes: {stored: {}}
networks:
  default:
    ipam: {config: [{subnet: 10.92.0.0/24}]}
