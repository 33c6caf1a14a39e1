FROM $IMAGE
SHELL ["/bin/env", "CHOSEN=by-the-image", "/bin/sh", "-c"]
HEALTHCHECK --interval=2s CMD note inherited "${CHOSEN:-default}"
