# Traefik, from conda-forge.
unpack busybox-static libc6
from_conda traefik traefik
config='"Env":["PATH=/bin"],"Entrypoint":["traefik"],"ExposedPorts":{"80/tcp":{}}'
