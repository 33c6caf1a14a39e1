services:
  by-image: {image: $IMAGE-server, command: idle}
  by-file: {image: $IMAGE, command: idle, expose: [8000], volumes: [/data]}
  elsewhere:
    image: $IMAGE-server
    command: serve 81 elsewhere
    expose: [8000]
    healthcheck: {test: 'wget -q -O - http://127.0.0.1:81/', interval: 2s, retries: 100}
  client:
    image: $IMAGE
    command: [sh, -c, 'exec idle client $$(wget -q -O - http://elsewhere:81/ 2>&1)']
    depends_on:
      by-image: {condition: service_started}
      by-file: {condition: service_started}
      elsewhere: {condition: service_healthy}
