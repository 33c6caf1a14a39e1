FROM $IMAGE
HEALTHCHECK --interval=1h CMD note test of the image
