x-flocker: {placement: spread}
services:
  nginx:
    image: nginx:debian
    volumes: ['./nginx.conf:/etc/nginx/nginx.conf:ro']
  haproxy:
    image: haproxy:debian
    volumes: ['./haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro']
  web:
    image: $IMAGE
    command: reflect web
    deploy: {replicas: 3}
  client: {image: $IMAGE, command: idle}
