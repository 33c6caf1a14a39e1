FROM $IMAGE
HEALTHCHECK --interval=1s --retries=200 CMD false
