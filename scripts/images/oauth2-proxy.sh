# oauth2-proxy, from conda-forge.
unpack busybox-static libc6
from_conda oauth2-proxy oauth2-proxy
config='"Env":["PATH=/bin"],"Entrypoint":["oauth2-proxy"],"ExposedPorts":{"4180/tcp":{}}'
