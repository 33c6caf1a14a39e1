FROM $IMAGE
HEALTHCHECK --interval=1s CMD note "$NAME" && false
