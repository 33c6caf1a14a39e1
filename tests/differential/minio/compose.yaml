x-minio: &minio
  image: minio:debian
  command: server http://minio{1...3}/data
  expose: [9000]
  # MINIO_CI_CD allows drives on the root disk, and allocates less memory.
  environment: {MINIO_CI_CD: 'on', MINIO_UPDATE: 'off'}
  healthcheck: {test: [CMD, wget, -qO-, '127.0.0.1:9000/minio/health/cluster'], interval: 5s, timeout: 5s, retries: 20}
services:
  minio1: {<<: *minio, hostname: minio1, ports: ['$PORT1:9000'], volumes: ['data1:/data']}
  minio2: {<<: *minio, hostname: minio2, ports: ['$PORT2:9000'], volumes: ['data2:/data']}
  minio3: {<<: *minio, hostname: minio3, ports: ['$PORT3:9000'], volumes: ['data3:/data']}
volumes: {data1: {}, data2: {}, data3: {}}
