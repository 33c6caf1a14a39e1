services:
  registry:
    image: $IMAGE
    network_mode: host
    volumes: ['./registry.sh:/registry.sh:ro']
    command:
      - sh
      - -c
      - |
        nc -ll -p 5000 -e /registry.sh &
        until netstat -ltn | grep -q ':5000 '; do sleep 1; done
        exec idle listening
  private: {image: '127.0.0.1:5000/private:1', profiles: [private]}
