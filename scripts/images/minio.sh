# MinIO, from conda-forge.
unpack busybox-static
from_conda minio-server minio
config='"Env":["PATH=/bin"],"Entrypoint":["minio"],"ExposedPorts":{"9000/tcp":{}}'
