FROM $IMAGE
ENTRYPOINT ["sh", "-c", "exec idle $NAME image-entrypoint pid=$$ $# \"$@\"", "sh"]
CMD ["image-command"]
