services:
  web:
    image: $IMAGE
    command: reflect web
    hostname: chosen
    container_name: network-fixed
    networks: {default: {aliases: [www]}}
  pool:
    image: $IMAGE
    command: reflect pool
    deploy: {replicas: 2}
  resolver:
    image: dnsmasq:debian
    networks: {default: {ipv4_address: 10.91.0.53}}
  client:
    image: $IMAGE
    command: idle
    dns: 10.91.0.53
    links: ['web:linked']
networks:
  default:
    ipam: {config: [{subnet: 10.91.0.0/24}]}
