FROM $IMAGE
ENV V_IMAGE=image V_FILE=image V_EMPTY=image HOST=database
