services:
  rc1:
    image: redis:debian
    restart: unless-stopped
    command: redis-server --protected-mode no --appendonly yes --cluster-enabled yes --cluster-node-timeout 5000
    volumes: ['rc1:/data']
    healthcheck: {test: [CMD, redis-cli, ping], interval: 3s, timeout: 5s, retries: 5}
  rc2:
    image: redis:debian
    restart: unless-stopped
    command: redis-server --protected-mode no --appendonly yes --cluster-enabled yes --cluster-node-timeout 5000
    volumes: ['rc2:/data']
    healthcheck: {test: [CMD, redis-cli, ping], interval: 3s, timeout: 5s, retries: 5}
  rc3:
    image: redis:debian
    restart: unless-stopped
    command: redis-server --protected-mode no --appendonly yes --cluster-enabled yes --cluster-node-timeout 5000
    volumes: ['rc3:/data']
    healthcheck: {test: [CMD, redis-cli, ping], interval: 3s, timeout: 5s, retries: 5}
  create:
    image: redis:debian
    restart: 'no'
    command: redis-cli --cluster create rc1:6379 rc2:6379 rc3:6379 --cluster-yes
    depends_on: {rc1: {condition: service_healthy}, rc2: {condition: service_healthy}, rc3: {condition: service_healthy}}
volumes: {rc1: {}, rc2: {}, rc3: {}}
