FROM $IMAGE
HEALTHCHECK --start-period=1h CMD false
