services:
  app:
    image: $IMAGE
    volumes: ['./site:/site:ro', 'filled:/var']
    secrets: [password]
    configs: [{source: greeting, target: /etc/greeting}]
    command:
      - sh
      - -c
      - |
        note bind $$(cat /site/page.txt; touch /site/new 2>&1)
        note volume $$(ls -A /var)
        note secret $$(cat /run/secrets/password)
        exec idle config $$(cat /etc/greeting; stat -c %a /etc/greeting)
volumes:
  filled:
secrets:
  password: {file: password.txt}
configs:
  greeting: {content: hello}
